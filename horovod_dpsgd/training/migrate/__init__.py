"""Turn what an earlier release has stored into today's format, as it is opened. Nothing else in `training` knows one.

    recipes     `config.yaml`, and the old keys in a user's recipe or command line
    files       a run's other files and its checkpoints
    data        the rules by which a run has found its data, until it has a record of them
    job_folder  the default folder of an elastic job

All of it happens in memory. A resume then stores the result, and `evaluate`, `predict` and `export` do not.

What needs a program's readers of data is in that program's `migrate`. `horovod_dpsgd.upgrade` migrates optimizers.
"""
