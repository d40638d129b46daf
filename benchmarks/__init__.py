"""The training programs for images, speech and text, the paper's experiments, and measurements of the library."""

import horovod_dpsgd  # noqa: F401 (its `moved` also finds the modules of this package by their released names)
