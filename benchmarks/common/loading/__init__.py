"""Read what data sets of all kinds have: folders, tables, labels and splits."""
