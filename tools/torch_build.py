"""Which build of PyTorch can use the GPUs of this machine. `bootstrap.py` asks before it downloads one."""

from __future__ import annotations

import platform
import re
import shutil
import subprocess
import sys
from typing import NamedTuple

PACKAGES = ("torch", "torchvision", "torchaudio")  # they must be built for the same CUDA
PINNED_CUDA = 13  # of the versions in requirements.txt
LAST_FOR_CUDA_12 = "2.10.0"  # on PyPI. It has kernels from the V100 on, but only for x86-64 and up to Python 3.14
# By the major version of CUDA: the oldest driver, and the lowest compute capability of PyPI's build
NEEDS = {13: (580, 7.5), 12: (525, 7.0)}


class Build(NamedTuple):
    """By default the version is that of requirements.txt, and the index that of all other packages."""

    version: str = ""
    index: str = ""

    def requirements(self, pinned: list[str]) -> list[str]:
        """Return the requirements for `PACKAGES`. pinned: those of requirements.txt."""
        if not self.version:
            return pinned
        # torchvision names the PyTorch that it needs. torchaudio does not always, but had the same numbers up to 2.11
        return [f"torch=={self.version}", "torchvision", f"torchaudio<={self.version.partition('+')[0]}"]


def query(field: str) -> list[float]:
    """Return a number for each GPU. There are none without a working driver, or if it does not know the field."""
    if shutil.which("nvidia-smi") is None:
        return []
    done = subprocess.run(["nvidia-smi", f"--query-gpu={field}", "--format=csv,noheader"], capture_output=True)
    return [float(number) for number in re.findall(rb"^\d+\.\d+", done.stdout, re.MULTILINE)]


def obstacle(cuda: int) -> str | None:
    """Return why PyPI's build for this CUDA cannot use all GPUs, or None if nothing speaks against it."""
    driver, capability = NEEDS[cuda]
    found = min(query("compute_cap"), default=capability)
    if found < capability:
        return f"PyTorch for CUDA {cuda} needs compute capability {capability}, but a GPU has {found}"
    found = min(query("driver_version"), default=driver)
    if found < driver:
        return f"PyTorch for CUDA {cuda} needs NVIDIA's driver {driver}, but this machine has {int(found)}"
    return None


def fitting() -> Build:
    """Return the pinned build, unless only the one for CUDA 12 can use the GPUs."""
    has_wheel = platform.machine() == "x86_64" and sys.version_info < (3, 15)
    return Build(LAST_FOR_CUDA_12) if obstacle(PINNED_CUDA) and has_wheel and not obstacle(12) else Build()


def explain(cuda: int) -> None:
    """Say how to get another build if one for this CUDA, which is or will be installed, cannot use the GPUs."""
    if cuda >= PINNED_CUDA and (reason := obstacle(PINNED_CUDA)):
        version = fitting().version
        words = f"TORCH_VERSION={version}" if version else "TORCH_VERSION=X TORCH_INDEX=URL (see docs/installation.md)"
        print(f"torch     WARNING: {reason}, so it trains on the CPUs")
        print(f"          For a build that uses the GPUs: make env {words}", flush=True)
