"""Support scripts that were written for `hvd.DistributedOptimizer`, and that still use Horovod for other things.

Horovod is never imported here. If the script has imported it, only its public names are read.
"""

import inspect
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.pytorch.combined import members_of
from horovod_dpsgd.script.warnings import log
from horovod_dpsgd.system import processes
from horovod_dpsgd.system.once import Once

_warn_once = Once(log.warning)

STALL_HINT = (
    "Unless a rank is just slow, it probably waits in a collective call of Horovod, such as hvd.allreduce() or "
    "hvd.join(): all ranks must make these between the same steps (docs/horovod.md)"
)


def _imported() -> Any:
    """Return the script's `horovod.torch`, or None. If Horovod was built for another PyTorch, that module is empty."""
    hvd = sys.modules.get("horovod.torch")
    return hvd if hasattr(hvd, "is_initialized") else None


def _running() -> Any:
    """Return `horovod.torch` between `hvd.init()` and `hvd.shutdown()`, and otherwise None."""
    hvd = _imported()
    return hvd if hvd and hvd.is_initialized() else None


def is_in_use() -> bool:
    """Return whether the script has started Horovod."""
    return _running() is not None


def translate_compression(compression: Any) -> Any:
    """Return this library's equivalent of a member of `hvd.Compression`. Other values are returned unchanged."""
    hvd = _imported()
    if hvd and compression is hvd.Compression.none:  # Horovod's default, which scripts pass without choosing it
        return None
    if hvd and compression is hvd.Compression.fp16:
        return "bfloat16"
    return compression


def check_reduction(op: int | None, process_set: Any) -> None:
    """Raise ValueError unless these arguments of Horovod ask for an average over all ranks."""
    hvd = _imported()
    if hvd and op == hvd.Adasum:
        raise ValueError(
            "op=hvd.Adasum combines gradients, but DPSGD averages weights: pass op=hvd.Average, with the learning rate "
            "that you would use for it"
        )
    if hvd and op == hvd.Sum:
        raise ValueError(
            "op=hvd.Sum adds gradients, but DPSGD averages weights: pass op=hvd.Average, and multiply the loss by "
            "hvd.size()"
        )
    if op is not None and not (hvd and op == hvd.Average):
        raise ValueError(f"op must be hvd.Average or None, not {op!r}")
    if process_set is not None and not (hvd and process_set.size() == hvd.size()):
        raise ValueError(
            "DPSGD averages over all ranks of the job, so process_set must contain them all: start a separate job for "
            "each of Horovod's process sets"
        )


def check_size(ranks: int) -> None:
    """Warn if Horovod connects only some of the job's `ranks`. That may be intended, as for per-host metrics."""
    hvd = _running()
    if hvd and hvd.size() < ranks and hvd.rank() == 0:
        _warn_once(
            f"hvd.size() is {hvd.size()}, but DPSGD trains one model on all {ranks} ranks of the job. If Horovod's "
            "groups should train separate models, start a job for each. Otherwise divide the data by dpsgd.rank() "
            "and dpsgd.size() (docs/horovod.md)"
        )


def check_job(job: Learners) -> None:
    """Warn if the script has started Horovod in a way that may not fit this job."""
    hvd = _running()
    if not hvd or job.size == 1 or hvd.rank() != 0:
        return
    check_size(job.size)
    if hvd.size() == job.size and job.rank != 0:
        _warn_once(
            f"Horovod's rank 0 is rank {job.rank} of the job, but DPSGD starts from the weights of the job's rank 0: "
            "load checkpoints where dpsgd.rank() is 0, or call hvd.init() without reordering the ranks"
        )
    if job.group.uses_mpi and hvd.mpi_enabled() and not hvd.mpi_threads_supported():
        _warn_once(
            "Horovod and DPSGD call MPI from different threads, which can crash or hang without MPI_THREAD_MULTIPLE: "
            "remove horovodrun's --mpi-threads-disable (HOROVOD_MPI_THREADS_DISABLE), or use an MPI that supports "
            "threads"
        )


def root_of_broadcast(learners: Learners) -> int | None:
    """Return the rank that sends, if `hvd.broadcast_optimizer_state` is among the callers. Then it is collective.

    Returns None for other callers, and if Horovod does not connect the same ranks as `learners`.
    """
    hvd = _running()
    if not hvd or hvd.size() != learners.size or processes.is_elastic():
        return None
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        is_of_horovod = str(frame.f_globals.get("__name__")).startswith("horovod.")
        if is_of_horovod and frame.f_code.co_name == "broadcast_optimizer_state":
            horovod_ranks = learners.gather(hvd.rank(), "hvd.broadcast_optimizer_state()")
            return horovod_ranks.index(frame.f_locals["root_rank"])
    return None


@contextmanager
def keeping_groups(optimizer: torch.optim.Optimizer) -> Iterator[None]:
    """Let a load inside the block update the parameter groups in place, as Horovod does. A script may hold them."""
    members = members_of(optimizer)
    before = [member.param_groups for member in members]
    yield
    for member, groups in zip(members, before, strict=True):
        for index, group in enumerate(groups):
            group.update(member.param_groups[index])
            member.param_groups[index] = group


def stall_hint() -> str | None:
    """Return what a stall message should add if the script uses Horovod, whose calls this library cannot see."""
    return STALL_HINT if _running() else None
