"""The environment of learners that another program starts."""

import os
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]  # a clone, or site-packages


def environment() -> dict[str, str]:
    """Return the environment in which learners find this code, and in which Open MPI lets root start them."""
    root = {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"} if os.geteuid() == 0 else {}
    if not (ROOT / "benchmarks" / "early.py").exists():  # installed: site-packages would hide the user's own modules
        return os.environ | root
    paths = [str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])]
    return os.environ | root | {"PYTHONPATH": os.pathsep.join(paths)}
