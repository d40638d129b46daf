"""Start learners or their launcher from another program."""

import os
import signal
import subprocess
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.system.processes import end_with_parent

ROOT = Path(__file__).resolve().parents[2]  # a clone, or site-packages


def environment() -> dict[str, str]:
    """Return the environment in which learners find this code, and in which Open MPI lets root start them."""
    root = {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"} if os.geteuid() == 0 else {}
    if not (ROOT / "benchmarks/common/early.py").exists():  # installed: site-packages would hide the user's own modules
        return os.environ | root
    paths = [str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])]
    return os.environ | root | {"PYTHONPATH": os.pathsep.join(paths)}


def start(command: Sequence[str], ignored: Iterable[int] = (), **options: Any) -> subprocess.Popen[bytes]:
    """Start a process that ends with this one, or raise MachineError.

    Args:
        ignored: The signals that the process ignores, until it sets handlers.
    """
    parent = os.getpid()

    def prepare() -> None:
        end_with_parent()
        if os.getppid() != parent:  # it has ended already
            os._exit(1)
        for number in ignored:
            signal.signal(number, signal.SIG_IGN)

    try:
        return subprocess.Popen(command, preexec_fn=prepare, **options)
    except OSError as error:
        raise MachineError(f"{command[0]} cannot be started: {error.strerror}") from error
