"""What the programs for images, speech and text share: tables, manifests, labels, splits, and trained models."""
