"""How much shared memory is free. It is checked before use: writing to memory that is missing ends in a SIGBUS."""

from __future__ import annotations

import os
import re
from pathlib import Path

from horovod_dpsgd.system import cgroups

MAPS = Path("/proc/self/maps")
CGROUP = "the job's share of memory (cgroup)"


def backing_folder(address: int, maps: str) -> str:
    """Return the folder of the file that is mapped at `address`, or "" for private memory.

    maps: the content of /proc/self/maps.
    """
    for line in maps.splitlines():
        first, end = line[: line.index(" ")].split("-")
        if int(first, 16) <= address < int(end, 16):
            return os.path.dirname("".join(line.split(maxsplit=5)[5:]).removesuffix(" (deleted)"))
    return ""


def free_space(folder: str) -> tuple[int, str]:
    """Return the bytes free for shared memory with files in `folder`, and what limits them: `folder` or CGROUP.

    The least of three counts: a tmpfs may promise more than the machine has, and the machine may have more than the job
    may use.
    """
    free = 1024 * int(re.findall(r"MemAvailable:\s*(\d+)", Path("/proc/meminfo").read_text())[0])
    if os.path.isdir(folder):  # one learner alone on its node gets private memory
        disk = os.statvfs(folder)
        free = min(free, disk.f_bavail * disk.f_frsize)
    share = cgroups.free_memory()
    return (int(share), CGROUP) if share < free else (free, folder)


def how_to_enlarge(place: str) -> str:
    """Return advice on getting more memory in a folder or in CGROUP."""
    if place == CGROUP:
        return "ask for more memory (docker: --memory, Slurm: --mem)"
    return f"enlarge {place}, if memory allows (docker: --shm-size)"
