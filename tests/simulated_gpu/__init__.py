"""A stand-in for CUDA and NCCL, on which PyTorch's real CUDA code runs without a GPU.

| file | what it does |
|---|---|
| `streams.cpp` | keeps the order of each stream, so that a missing wait reads stale data, and a wrong order hangs |
| `cuda.cpp` | replaces CUDA's runtime: counts launches, waits of the host and copies. Kernels compute nothing |
| `nccl.cpp` | replaces NCCL: moves and reduces data between processes, and counts communicators and kernels |
| `kernels.py` | computes the operators of CUDA tensors on the CPU, for tests of values |
| `shapes.py` | gives results of the right shape, without values, for counting the memory of large models |
| `races.py` | fails such an operator if its stream has not waited for another one that uses the same memory |

It says nothing about speed, about NCCL's own memory, or about what happens inside CUDA and NCCL. To run a script on it:

    cd tests && python -m simulated_gpu torchrun --standalone --nproc-per-node 2 -m simulated_gpu.kernels train.py

SIMULATED_GPUS sets the number of GPUs of a host; the default is 4. A process that opens a second one is aborted.
Copies and NCCL's messages above SIMULATED_LARGEST_COPY and SIMULATED_LARGEST_MESSAGE bytes (16 MiB) move no data.
"""

from __future__ import annotations

import ctypes
import fcntl
import hashlib
import os
import shutil
import subprocess
from importlib.util import find_spec
from pathlib import Path

HERE = Path(__file__).resolve().parent
# PyTorch's wheels for CUDA 13 depend on the packages that have these headers
HEADERS = {
    "nvidia": ("cu13/include/cuda_runtime_api.h", "nccl/include/nccl.h"),
    "triton": ("backends/nvidia/include/crt",),
}


def _headers() -> list[Path | None]:
    found = []
    for package, names in HEADERS.items():
        spec = find_spec(package)
        roots = [Path(root) for root in spec.submodule_search_locations] if spec else []
        found += [next((root / name for root in roots if (root / name).exists()), None) for name in names]
    return found


def why_not() -> str | None:
    """The reason why the stand-in cannot be built here, if there is one."""
    if shutil.which("c++") is None:
        return "simulated GPUs need a C++ compiler"
    return "simulated GPUs need PyTorch's build for CUDA 13 from PyPI" if None in _headers() else None


def library() -> Path:
    """Builds the stand-in, unless it is in the cache. It has the driver's name, since PyTorch opens that by name."""
    headers, sources = _headers(), sorted(HERE.glob("*.cpp"))
    inputs = [*sources, *HERE.glob("*.h"), *filter(Path.is_file, headers)]
    digest = hashlib.sha256(b"".join(map(Path.read_bytes, inputs))).hexdigest()[:16]
    built = HERE.parents[1] / ".pytest_cache" / "simulated_gpu" / digest / "libcuda.so.1"
    built.parent.mkdir(parents=True, exist_ok=True)
    with open(built.with_name("lock"), "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not built.exists():
            options = ["-std=c++17", "-shared", "-fPIC", f"-Wl,-soname,{built.name}"]
            options += [f"-I{header.parent}" for header in headers]
            subprocess.run(["c++", *options, *sources, "-o", built.with_name("new")], check=True)
            built.with_name("new").rename(built)
    return built


def environment() -> dict[str, str]:
    """The variables with which a process has simulated GPUs, and finds this package."""
    paths = [str(HERE.parents[1]), str(HERE.parent), *filter(None, [os.environ.get("PYTHONPATH")])]
    return {
        "LD_PRELOAD": str(library()),
        "PYTHONPATH": os.pathsep.join(paths),
        "HOROVOD_BATCH_D2D_MEMCOPIES": "0",  # or Horovod copies by a kernel of its own, which computes nothing here
    }


def count(name: str) -> int:
    """A counter of this process: launches, waits, long_waits, bytes_to_host, communicators, nccl_kernels or peers."""
    return ctypes.c_long.in_dll(ctypes.CDLL(None), f"simulated_{name}").value
