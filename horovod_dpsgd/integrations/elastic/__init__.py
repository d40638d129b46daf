"""What accelerate and Trainer need in an elastic job, where any learner may be gone."""
