"""Train acoustic models for speech recognition, and use them. Begin with `train.py`."""
