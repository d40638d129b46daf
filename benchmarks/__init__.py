import horovod_dpsgd  # noqa: F401 (its `moved` also finds the modules of this package by their released names)
