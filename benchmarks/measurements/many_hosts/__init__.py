"""Measure the steps and the accuracy that gossip costs on more than two hosts."""
