"""What measurements share: timing in rounds, command lines, output, and the models that are trained."""
