"""Compare the ways to train on hosts of several GPUs: the time of a step, and the loss that it reaches."""
