"""The training programs for images, speech and text, the paper's experiments, and measurements of the library."""
