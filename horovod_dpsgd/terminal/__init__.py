"""What speaks to a person at a terminal: options, refusals in one line, and progress."""
