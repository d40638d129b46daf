"""Measure the fine-tuning of Whisper: the cost of a step, many learners, and what the errors consist of."""
