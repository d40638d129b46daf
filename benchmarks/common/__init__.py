"""What the programs for images, speech and text share to read data: tables, manifests, labels and splits."""
