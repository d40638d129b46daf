"""Give a rank the home folder and the user name of its own host, in place of those that its launcher has forwarded.

horovodrun and MPICH's mpirun copy the first host's environment to the others, where the user may have another name.
A folder that the user has chosen for all hosts is kept, as long as this host can use it.
"""

import os
import sys
from collections.abc import Mapping
from pathlib import Path

from horovod_dpsgd.system.processes import environment_local_rank

DAEMONS = ("prted", "orted", "hydra_pmi_proxy")  # start the ranks of a host, and have the environment of its login
NAMES = ("USER", "LOGNAME")
SCRATCH_FOLDERS = ("TMPDIR", "TMP", "TEMP", "XDG_RUNTIME_DIR")  # programs expect these to exist
# Programs create these. One that is full already may be read-only
CACHE_FOLDERS = (
    "XDG_CACHE_HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME", "XDG_STATE_HOME", "HF_HOME", "HF_HUB_CACHE", "TORCH_HOME",
)  # fmt: skip


def restore() -> None:
    """Correct the environment of a rank that mpirun has started. Call it before any library looks for its cache."""
    login = _environment_of_daemon()
    if login is None:
        return
    for name in foreign(os.environ, login):
        if name in CACHE_FOLDERS and environment_local_rank() == 0:
            print(f"warning: {unusable(name, os.environ[name])}", file=sys.stderr, flush=True)
        if name in login:
            os.environ[name] = login[name]
        else:
            del os.environ[name]


def unusable(name: str, folder: str) -> str:
    """Return the message for a variable whose folder the user may have meant to be shared."""
    return f"{os.uname().nodename} cannot use {name}={folder}, and takes a folder of its own"


def foreign(forwarded: Mapping[str, str], login: Mapping[str, str]) -> list[str]:
    """Return the names of the forwarded variables that fit only the host which they come from."""
    differing = {name: value for name, value in forwarded.items() if value and value != login.get(name)}
    found = [name for name in NAMES if name in differing and name in login]
    old_home = None
    if "HOME" in differing and "HOME" in login:
        home = Path(differing["HOME"])
        # Root can write to /home/ubuntu, which exists here if it holds the clone
        is_of_other_user = home.name in [differing[name] for name in found]
        if is_of_other_user or not _is_writable(home):
            found.append("HOME")
            old_home = home
    for name, value in differing.items():
        if name in SCRATCH_FOLDERS and not _is_writable(Path(value)):
            found.append(name)
        if name in CACHE_FOLDERS and not _can_be_cache(Path(os.path.expanduser(value)).absolute(), old_home):
            found.append(name)
    return found


def _is_writable(folder: Path) -> bool:
    return os.path.isdir(folder) and os.access(folder, os.W_OK | os.X_OK)


def _can_be_cache(folder: Path, old_home: Path | None) -> bool:
    is_personal = old_home is not None and folder.is_relative_to(old_home)
    if not is_personal and os.access(folder, os.R_OK | os.X_OK):
        return True
    return _is_writable(next(path for path in (folder, *folder.parents) if os.path.exists(path)))


def _environment_of_daemon() -> dict[str, str] | None:
    """Return the environment of the ancestor that is MPI's daemon. Open MPI has none on the host of its mpirun."""
    process = Path("/proc", str(os.getppid()))
    try:
        while (process / "comm").read_text("latin-1").strip() not in DAEMONS:
            parent = (process / "stat").read_text("latin-1").rpartition(")")[2].split()[1]
            process = Path("/proc", parent)
        entries = os.fsdecode((process / "environ").read_bytes()).split("\0")
    except OSError:  # the first process has no parent, and a container hides those outside it
        return None
    return dict(entry.split("=", 1) for entry in entries if "=" in entry)
