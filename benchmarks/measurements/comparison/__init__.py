"""DPSGD, DDP and torchft on one task: the held-out loss after a fixed time, in four situations."""
