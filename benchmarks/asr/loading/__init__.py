"""Read speech corpora, turn them into features and alignments, and load the result."""
