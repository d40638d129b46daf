"""Write and read what a run stores: its folder, logs, checkpoints, best model and export."""
