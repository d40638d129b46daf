"""Describe this machine."""

import os
import re
from pathlib import Path


def in_words() -> str:
    """Return for instance "AMD EPYC 7763, 16 cores, 128 GiB of memory"."""
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    return f"{_cpu()}, {os.cpu_count()} cores, {memory:.0f} GiB of memory"


def free_memory() -> int:
    """Return the bytes that are available without swapping. `cgroups.free_memory` may allow fewer."""
    return 1024 * int(re.findall(r"MemAvailable:\s*(\d+)", Path("/proc/meminfo").read_text())[0])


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
