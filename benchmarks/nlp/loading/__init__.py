"""Find, read and tokenize texts, conversations and labelled texts."""
