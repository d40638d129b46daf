"""Re-export the names that released versions had in this module. Their code is in `horovod_dpsgd.job`."""

from horovod_dpsgd.job.connecting import connect as start
from horovod_dpsgd.job.learners import STALL_TIMEOUT, CallError, Learners, describe
from horovod_dpsgd.job.seeds import generator, seed_everything, seed_for
from horovod_dpsgd.job.shutdown import abort, refuse

__all__ = [
    "STALL_TIMEOUT",
    "CallError",
    "Learners",
    "abort",
    "describe",
    "generator",
    "refuse",
    "seed_everything",
    "seed_for",
    "start",
]
