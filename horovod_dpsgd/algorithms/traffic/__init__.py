"""Decide what is sent: the topology for the hosts, and the compression for the link."""
