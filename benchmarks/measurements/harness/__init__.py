"""What the measurements share: starting jobs, timing in rounds, the models that are timed, and storing results."""
