"""Measure what a step with AdamW is worth, compared with one of DDP, by training a small Llama from scratch."""
