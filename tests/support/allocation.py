"""Trades memory for time in the processes of the tests, which are short-lived and have much loaded."""

import ctypes
import gc
from pathlib import Path

M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3  # <malloc.h>
MADV_COLLAPSE = 25  # <linux/mman.h>


def reuse_memory() -> None:
    """Makes malloc keep freed blocks, which it would have to page in again, and collects garbage less often."""
    mallopt = ctypes.CDLL(None).mallopt
    mallopt(M_MMAP_THRESHOLD, 2**25)
    mallopt(M_TRIM_THRESHOLD, 2**27)
    gc.set_threshold(20_000)


def use_huge_pages() -> None:
    """Moves the heap to huge pages, so that a fork copies and frees few page tables. It needs Linux 6.1."""
    for line in Path("/proc/self/maps").read_text().splitlines():
        addresses, permissions, _, _, inode, *_ = line.split()
        if permissions == "rw-p" and inode == "0":
            start, end = (int(address, 16) for address in addresses.split("-"))
            ctypes.CDLL(None).madvise(ctypes.c_void_p(start), ctypes.c_size_t(end - start), MADV_COLLAPSE)
