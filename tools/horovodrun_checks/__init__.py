"""Checks that say what a new cluster lacks. `make env` copies them into its environment, and lets horovodrun make them.

They are not in patches/, because each change there makes every environment compile Horovod again. They import nothing
of horovod_dpsgd, which would take the launcher for a rank of a trial of `headroom`.
"""
