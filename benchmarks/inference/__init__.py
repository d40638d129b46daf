"""The commands `evaluate` and `predict`. What depends on the task is in the `inference.py` of each program."""
