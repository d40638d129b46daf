"""Read a recipe from its file and the command line, check it, and build what it describes."""
