"""Measurements of the loss landscape of finished training runs, for `benchmarks/landscape.py`."""
