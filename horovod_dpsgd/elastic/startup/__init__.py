"""The folder that the command puts first on the PYTHONPATH of its ranks."""
