"""Asynchronous pairs: two learners average at any time, and nobody waits for them."""
