"""Decide what is sent: the topology for the hosts, the compression for the link, and the share of each tensor."""
