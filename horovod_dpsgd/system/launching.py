"""How one program starts learners: the words before `python`, and their environment."""

from __future__ import annotations

import functools
import os
import subprocess
from pathlib import Path

from horovod_dpsgd.errors import UserError

ROOT = Path(__file__).resolve().parents[2]  # a clone, or site-packages


def mpirun(learners: int | str) -> list[str]:
    """Return the words that start `learners` on this machine, on any number of cores. Raises UserError without MPI."""
    allow_more_than_cores = [] if is_mpich() else ["--oversubscribe"]
    return ["mpirun", *_unbound(), *allow_more_than_cores, "-np", str(learners)]


def mpirun_on(hosts: str, learners: int | str) -> list[str]:
    """Return the words that start learners on HOST:SLOTS,HOST:SLOTS. Raises UserError without MPI."""
    return ["mpirun", *_unbound(), "-np", str(learners), "-hosts" if is_mpich() else "-H", hosts]


def _unbound() -> list[str]:
    """Return the words that bind learners to no core, so that Horovod's thread need not share one with its learner.

    horovodrun does the same, and MPICH binds nothing by itself.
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


def environment() -> dict[str, str]:
    """Return the environment in which learners find this code, and in which Open MPI lets root start them."""
    root = {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"} if os.geteuid() == 0 else {}
    if not (ROOT / "benchmarks" / "early.py").exists():  # installed: site-packages would hide the user's own modules
        return os.environ | root
    paths = [str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])]
    return os.environ | root | {"PYTHONPATH": os.pathsep.join(paths)}
