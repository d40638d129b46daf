"""Two plain DDP scripts, and what the import and one line make of them."""
