"""Train image classifiers, and use them. Begin with `train.py`."""
