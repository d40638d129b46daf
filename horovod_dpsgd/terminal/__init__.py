"""Command lines: option parsing, one-line errors, and progress bars."""
