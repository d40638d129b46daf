"""A learner's part in each step: when it publishes and averages, and skipped steps. Begin with `participant.py`."""
