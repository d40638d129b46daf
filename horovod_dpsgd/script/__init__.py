"""`DecentralizedOptimizer`, the optimizer for users' own scripts, and its parts. Begin with `optimizer.py`."""
