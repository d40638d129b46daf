"""DPSGD, DDP and torchft on one task: the time to the held-out loss of DDP, in four situations."""
