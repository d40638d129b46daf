"""`python -m horovod_dpsgd.doctor`: check that this machine or cluster can exchange weights."""
