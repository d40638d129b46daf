"""Support scripts that were written for `hvd.DistributedOptimizer`, and that still use Horovod for other things.

Horovod is never imported here. If the script has imported it, only its public names are read.
"""

import sys
from typing import Any

from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.job.learners import Learners

BROADCASTS = "horovod.torch.functions"  # the module of `hvd.broadcast_optimizer_state`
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


def translate_compression(compression: Any) -> Any:
    """Return this library's equivalent of a member of `hvd.Compression`. Other values are returned unchanged."""
    hvd = _imported()
    if hvd and compression is hvd.Compression.none:
        return "none"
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
    """Raise ValueError if Horovod connects only some of the job's `ranks`."""
    hvd = _running()
    if hvd and hvd.size() < ranks:
        raise ValueError(
            f"hvd.size() is {hvd.size()}, but DPSGD would average over all {ranks} ranks of the job. If "
            "hvd.init(comm=...) divides them, start a separate job for each group. If the launcher does not use MPI, "
            "change to horovodrun or remove Horovod from the script (docs/horovod.md)"
        )


def check_job(job: Learners) -> None:
    """Raise ValueError or MachineError if the script has started Horovod in a way that does not fit this job."""
    hvd = _running()
    if not hvd or job.size == 1:
        return
    check_size(job.size)
    if hvd.rank() == 0 and job.rank != 0:
        raise ValueError(
            f"Horovod's rank 0 is rank {job.rank} of the job, so its weights would be replaced by another rank's: "
            "call hvd.init() without reordering the ranks"
        )
    if job.group.uses_mpi and hvd.mpi_enabled() and not hvd.mpi_threads_supported():
        raise MachineError(
            "Horovod and DPSGD call MPI from different threads, which needs MPI_THREAD_MULTIPLE: remove horovodrun's "
            "--mpi-threads-disable (HOROVOD_MPI_THREADS_DISABLE), or use an MPI that supports threads"
        )


def stall_hint() -> str | None:
    """Return what a stall message should add if the script uses Horovod, whose calls this library cannot see."""
    return STALL_HINT if _running() else None
