"""Describe this machine."""

import os
import re
from pathlib import Path


def in_words() -> str:
    """Return for instance "AMD EPYC 7763, 16 cores, 128 GiB of memory"."""
    return f"{_cpu()}, {os.cpu_count()} cores, {total_memory() / 2**30:.0f} GiB of memory"


def total_memory() -> int:
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")


def free_memory() -> int:
    """Return the bytes that are available without swapping. `cgroups.free_memory` may allow fewer."""
    return _meminfo("MemAvailable")


def free_swap() -> int:
    return _meminfo("SwapFree")


def _meminfo(key: str) -> int:
    """Return an entry of /proc/meminfo, in bytes."""
    return 1024 * int(re.findall(rf"{key}:\s*(\d+)", Path("/proc/meminfo").read_text())[0])


def cores_in(description: str) -> int:
    """Return the number of cores in such a description; if it has several machines, that of the first."""
    match = re.search(r"(\d+) cores", description)
    return int(match[1]) if match else 1


def _cpu() -> str:
    """Return the CPU's model name. /proc/cpuinfo does not have it for every kind of CPU."""
    try:
        lines = Path("/proc/cpuinfo").read_text().splitlines()
    except OSError:
        lines = []
    names = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]
    return names[0] if names else "CPU of unknown make"
