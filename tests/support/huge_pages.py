"""Makes the forks of a process cheaper, once it has loaded PyTorch."""

import ctypes
from pathlib import Path

MADV_COLLAPSE = 25  # <linux/mman.h>


def use_huge_pages() -> None:
    """Moves the heap to huge pages, so that a fork copies and frees few page tables. It needs Linux 6.1."""
    for line in Path("/proc/self/maps").read_text().splitlines():
        addresses, permissions, _, _, inode, *_ = line.split()
        if permissions == "rw-p" and inode == "0":
            start, end = (int(address, 16) for address in addresses.split("-"))
            ctypes.CDLL(None).madvise(ctypes.c_void_p(start), ctypes.c_size_t(end - start), MADV_COLLAPSE)
