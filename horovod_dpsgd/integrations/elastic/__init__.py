"""Adapt accelerate and Trainer to elastic jobs, in which any learner may be gone."""
