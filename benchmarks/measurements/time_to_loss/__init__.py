"""Measure how soon DPSGD and a tuned Horovod reach the same loss, on hosts that a slow link connects."""
