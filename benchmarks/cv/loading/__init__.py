"""Find, decode and augment the images of a data set."""
