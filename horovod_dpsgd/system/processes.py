"""Processes of a job: ranks from the launcher's environment, parents that end, signals, and worker processes.

This module does not import PyTorch, because `python -m horovod_dpsgd.restart` stays in memory for as long as a job.
"""

import atexit
import ctypes
import json
import multiprocessing.util
import os
import pkgutil
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

PR_SET_PDEATHSIG = 1  # <linux/prctl.h>
LOCAL_SIZE_VARIABLES = ("OMPI_COMM_WORLD_LOCAL_SIZE", "MPI_LOCALNRANKS", "PMI_LOCAL_SIZE")
MPI_RANK_VARIABLES = ("OMPI_COMM_WORLD_RANK", "PMIX_RANK", "PMI_RANK")
# The first variable that is set counts. First come those that only horovodrun (without MPI) and torchrun set, since
# another launcher may have started these. Slurm's come after MPI's, because the shell of a batch job has a rank too.
# Last are those that users also set themselves.
LOCAL_RANK_VARIABLES = (
    "HOROVOD_LOCAL_RANK",
    "OMPI_COMM_WORLD_LOCAL_RANK",
    "MPI_LOCALRANKID",
    "PMI_LOCAL_RANK",
    "SLURM_LOCALID",
    "LOCAL_RANK",
)
RANK_VARIABLES = ("HOROVOD_RANK", "ROLE_RANK", *MPI_RANK_VARIABLES, "SLURM_PROCID", "RANK")
SIZE_VARIABLES = (
    "HOROVOD_SIZE",
    "ROLE_WORLD_SIZE",
    "OMPI_COMM_WORLD_SIZE",
    "PMI_SIZE",
    "SLURM_STEP_NUM_TASKS",
    "WORLD_SIZE",
)

RENDEZVOUS_VARIABLES = ("MASTER_ADDR", "MASTER_PORT", "RANK", "WORLD_SIZE")  # what PyTorch's env:// reads
OUTERMOST = ("<module>", "_run_module_as_main")  # the first frame of `python script.py`, and of `python -m`
TRIAL_VARIABLE = "DPSGD_TRIAL"  # a JSON object from a program that runs the script on trial
LEARNER_VARIABLE = "HOROVOD_DPSGD_LEARNER"  # tells worker processes the process id and place of their learner


class RankInfo(NamedTuple):
    """A learner's ranks and the numbers of learners, in the job and on its node."""

    rank: int
    size: int
    local_rank: int
    local_size: int


def is_launched() -> bool:
    """Return whether an MPI launcher started this process."""
    return any(name in os.environ for name in MPI_RANK_VARIABLES)


def is_elastic() -> bool:
    """Return whether this process belongs to a job whose learners come and go."""
    return bool(os.environ.get("DPSGD_MEET"))


def call_import_hook() -> None:
    """Call the import hook, "MODULE:NAME", if the program that started this job has set one.

    A program that starts the script through a shell script has no other way to run code in the learners.
    """
    hook = json.loads(os.environ.get(TRIAL_VARIABLE) or "{}").get("on_import")
    if hook:
        pkgutil.resolve_name(hook)()


def environment_rank() -> int:
    """Return this process's rank from the launcher's environment, before MPI starts; 0 without a launcher."""
    return _environment_integer(RANK_VARIABLES, 0)


def environment_local_rank() -> int:
    """Return this process's rank on its host, from the launcher's environment."""
    if "TORCHELASTIC_RUN_ID" in os.environ:  # srun or mpirun may have started torchrun, once for each host
        return _environment_integer(("LOCAL_RANK",), 0)
    return _environment_integer(LOCAL_RANK_VARIABLES, environment_rank())


def environment_local_size() -> int:
    """Return how many processes the launcher started on this host; 1 if the environment does not say."""
    return _environment_integer(LOCAL_SIZE_VARIABLES, 1)


def environment_size() -> int:
    """How many processes the launcher started in all, as far as it says; else 1."""
    return _environment_integer(SIZE_VARIABLES, 1)


def why_alone() -> str | None:
    """Explain why MPI finds only this process, if the launcher's environment says that there are more; else None."""
    name = next((name for name in SIZE_VARIABLES if name in os.environ), None)
    if name is None or int(os.environ[name]) < 2:
        return None
    return (
        f"{os.environ[name]} processes were started ({name}), but MPI has not connected them: start them with mpirun, "
        "horovodrun --mpi or srun --mpi of the MPI that mpi4py loads (python -m mpi4py --mpi-library)"
    )


def _environment_integer(names: tuple[str, ...], default: int) -> int:
    return next((int(os.environ[name]) for name in names if name in os.environ), default)


def end_with_parent() -> None:
    """Let the kernel kill this process when the thread that started it ends, for whatever reason."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def release_free_memory() -> None:
    """Return the freed parts of the heap to the kernel. glibc keeps those of many tensors, such as a whole state's."""
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim:
        trim(0)


@contextmanager
def sparing_children() -> Iterator[None]:
    """Block SIGUSR1 and SIGUSR2 in this thread, and in the processes and threads that it starts inside the block.

    mpirun sends these signals on to a learner's whole process group. They would kill what the learner has started: the
    workers of a data loader or of torch.compile, a C++ compiler. Child processes inherit the mask, and can change it.
    SIGTERM is not blocked: data loaders end their workers by it.
    """
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR1, signal.SIGUSR2})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def export_rank_info(place: RankInfo) -> None:
    """Tell the worker processes that this learner starts that they are workers, by an environment variable.

    Workers started by `spawn` or `forkserver` import the script again. They must not start MPI: the launcher's
    variables would give them the learner's rank, and a second MPI process of the same rank crashes or hangs.
    """
    os.environ[LEARNER_VARIABLE] = " ".join(map(str, (os.getpid(), *place)))


def parent_rank_info() -> RankInfo | None:
    """Return the place of the learner that started this process as a worker; None if this is not a worker."""
    process = multiprocessing.current_process()
    # multiprocessing sets `_inheriting` while a worker imports the script again
    is_worker = multiprocessing.parent_process() is not None or getattr(process, "_inheriting", False)
    if not is_worker or LEARNER_VARIABLE not in os.environ:
        return None
    learner, *numbers = map(int, os.environ[LEARNER_VARIABLE].split())
    place = RankInfo(*numbers)
    # multiprocessing starts learners, too: this one itself, or those of a larger job than its parent's
    return None if learner == os.getpid() or size_by_pytorch() > place.size else place


def size_by_pytorch() -> int:
    """Return the size of the script's process group, or of the one that the environment describes; else 0."""
    distributed = sys.modules.get("torch.distributed")
    if distributed is not None and distributed.is_available() and distributed.is_initialized():
        return int(distributed.get_world_size())
    return int(os.environ["WORLD_SIZE"]) if all(name in os.environ for name in RENDEZVOUS_VARIABLES) else 0


def uncaught_exception() -> BaseException | None:
    """Return the exception by which this process is ending, if there is one."""
    trace = getattr(sys, "last_traceback", None)
    # Python's prompt, notebooks and pytest note exceptions in the same place, and continue
    is_fatal = trace is not None and trace.tb_frame.f_back is None and trace.tb_frame.f_code.co_name in OUTERMOST
    return sys.last_value if is_fatal and not hasattr(sys, "ps1") else None


def at_orderly_exit(handler: Callable[[], object]) -> None:
    """Call `handler` once when this process ends, unless by an exception: it may then wait for other learners."""
    pending = {os.getpid()}  # forked children inherit exit handlers

    def run() -> None:
        if os.getpid() in pending and uncaught_exception() is None:
            pending.clear()
            handler()

    atexit.register(run)
    if multiprocessing.parent_process() is not None:  # a forked one may end without atexit
        multiprocessing.util.Finalize(None, run, exitpriority=0)


def at_failed_exit(handler: Callable[[BaseException], object]) -> None:
    """Call `handler` with the uncaught exception by which this process ends, if it does."""
    pid = os.getpid()

    def run() -> None:
        if os.getpid() == pid and (error := uncaught_exception()):
            handler(error)

    atexit.register(run)
