"""Command lines of mpirun, for Open MPI and MPICH."""

import functools
import subprocess

from horovod_dpsgd.errors import UserError


def mpirun(learners: int | str) -> list[str]:
    """Return the command that starts `learners` here, on any number of cores. Raises UserError without MPI."""
    allow_more_than_cores = [] if is_mpich() else ["--oversubscribe"]
    return ["mpirun", *_unbound(), *allow_more_than_cores, "-np", str(learners)]


def mpirun_on(hosts: str, learners: int | str) -> list[str]:
    """Return the command that starts learners on HOST:SLOTS,HOST:SLOTS. Raises UserError without MPI."""
    return ["mpirun", *_unbound(), "-np", str(learners), "-hosts" if is_mpich() else "-H", hosts]


def _unbound() -> list[str]:
    """Return the arguments that turn off core binding, so that Horovod's thread need not share its learner's core.

    horovodrun does the same, and MPICH does not bind by default.
    """
    return [] if is_mpich() else ["--bind-to", "none"]


@functools.cache
def is_mpich() -> bool:
    """Return whether mpirun is that of MPICH or a relative, and not Open MPI's. Raises UserError without MPI."""
    try:
        version = subprocess.run(["mpirun", "--version"], capture_output=True, text=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError) as error:
        raise UserError(f"mpirun cannot be started: {error}") from error
    return "Open MPI" not in version and "OpenRTE" not in version
