"""The checkpoints that `checkpointing()` writes and resumes from."""
