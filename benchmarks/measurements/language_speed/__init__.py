"""Measure how fast the language program fine-tunes and tokenizes, beside TRL, Trainer and tokenizers."""
