"""Build command lines of mpirun, for Open MPI and MPICH."""

import functools
import subprocess

from horovod_dpsgd.errors import UserError

# Without core binding, Horovod's thread need not share its learner's core. horovodrun also turns it off, and MPICH does
# not bind by default
UNBOUND = ("--bind-to", "none")


def mpirun(learners: int | str) -> list[str]:
    """Return the command that starts `learners` here, on any number of cores. Raises UserError without MPI."""
    options = [] if is_mpich() else [*UNBOUND, "--oversubscribe"]
    return ["mpirun", *options, "-np", str(learners)]


def mpirun_on(hosts: str, learners: int | str) -> list[str]:
    """Return the command that starts learners on HOST:SLOTS,HOST:SLOTS. Raises UserError without MPI."""
    if is_mpich():
        return ["mpirun", "-np", str(learners), "-hosts", hosts]
    return ["mpirun", *UNBOUND, "-np", str(learners), "-H", hosts]


@functools.cache
def is_mpich() -> bool:
    """Return whether mpirun is that of MPICH or a relative, and not Open MPI's. Raises UserError without MPI."""
    try:
        version = subprocess.run(["mpirun", "--version"], capture_output=True, text=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError) as error:
        raise UserError(f"mpirun cannot be started: {error}") from error
    return "Open MPI" not in version and "OpenRTE" not in version
