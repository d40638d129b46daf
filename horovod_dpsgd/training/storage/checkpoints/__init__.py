"""Save, find and read the checkpoints of a run."""
