"""Train language models and text classifiers, and use them. Begin with `train.py`."""
