"""Read the limits that control groups (cgroups) set on this process: the CPU time and memory of a container or job.

The number of cores and the free memory that the kernel reports are the machine's. They ignore the limits of `docker
--cpus --memory`, Kubernetes and Slurm's `--mem`. A limit holds for a group and all groups below it, so the groups above
this process's count too.

Version 2: https://docs.kernel.org/admin-guide/cgroup-v2.html
Version 1: https://docs.kernel.org/scheduler/sched-bwc.html, https://docs.kernel.org/admin-guide/cgroup-v1/memory.html
"""

import math
import os
from pathlib import Path

MOUNTED = Path("/sys/fs/cgroup")
OWN = Path("/proc/self/cgroup")


def cpus() -> float:
    """Return the number of CPUs that this process may use, alone or shared with others."""
    return min([len(os.sched_getaffinity(0)), *cpu_quotas().values()])


def cpu_quotas() -> dict[str, float]:
    """Return the CPU limits in CPUs, by the path of the group whose processes share them. No limit: no entry."""
    quotas = {}
    for group in _groups("cpu"):
        version_1 = (_read(group / f"cpu.cfs_{name}_us") for name in ("quota", "period"))
        quota, period = _read(group / "cpu.max").split() or version_1
        if period and quota not in ("max", "-1", ""):
            quotas[str(group)] = int(quota) / int(period)
    return quotas


def free_memory() -> float:
    """Return the bytes, shared memory included, that this process's groups may still use; infinity without a limit."""
    return min(map(_free_memory, _groups("memory")), default=math.inf)


def _free_memory(group: Path) -> float:
    if _read(group / "memory.max"):  # version 2
        limit = "memory.max"
        used = "memory.current"
        prefix = ""
    else:
        limit = "memory.limit_in_bytes"
        used = "memory.usage_in_bytes"
        prefix = "total_"
    most = _read(group / limit)
    if most in ("max", ""):
        return math.inf
    parts = dict(line.split() for line in _read(group / "memory.stat").splitlines())
    cached = sum(int(parts.get(f"{prefix}{kind}_file", 0)) for kind in ("active", "inactive"))  # freed on demand
    return int(most) - int(_read(group / used) or 0) + cached


def _read(path: Path) -> str:
    """Return a file's text, or "" if it is missing or forbidden. Sandboxes such as gVisor offer only some files."""
    try:
        return path.read_text().strip()
    except FileNotFoundError, PermissionError:
        return ""


def _groups(controller: str) -> list[Path]:
    """Return the folders of this process's group and of all groups above it, in version 1 or 2.

    Some may not exist: in a container the path may be that outside it, while the container's group is at the top.
    """
    groups = []
    for line in _read(OWN).splitlines():  # a kernel may be built without cgroups
        _, controllers, path = line.split(":", 2)
        if not controllers or controller in controllers.split(","):
            top = MOUNTED / controller if controllers else MOUNTED
            names = [name for name in path.split("/") if name]
            groups += [top.joinpath(*names[:depth]) for depth in range(len(names) + 1)]
    return groups
