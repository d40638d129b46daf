"""Turn what a run has stored into a model that other programs can load."""
