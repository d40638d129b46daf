"""What makes `DecentralizedOptimizer`, the optimizer of people's own scripts. Begin with `optimizer.py`."""
