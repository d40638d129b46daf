"""What a learner saves and loads: its state dict, registered objects and progress. Begin with `state_sync.py`."""
