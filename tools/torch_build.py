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
    found_driver = min(query("driver_version"), default=driver)
    if found_driver < driver:
        return f"PyTorch for CUDA {cuda} needs NVIDIA's driver {driver}, but this machine has {int(found_driver)}"
    lowest = min(query("compute_cap"), default=capability)
    if lowest < capability:
        return f"PyTorch for CUDA {cuda} needs compute capability {capability}, but a GPU has {lowest}"
    return None


def usable_gpus(cuda: int) -> int:
    """Return how many GPUs PyPI's build for this CUDA can use. An old one may only drive the display."""
    driver, capability = NEEDS[cuda]
    if min(query("driver_version"), default=driver) < driver:
        return 0
    capabilities = query("compute_cap") or [capability]  # old drivers do not report them
    return sum(found >= capability for found in capabilities)


def fitting() -> Build:
    """Return the pinned build, unless the one for CUDA 12 can use more of the GPUs."""
    has_wheel = platform.machine() == "x86_64" and sys.version_info < (3, 15)
    if has_wheel and usable_gpus(12) > usable_gpus(PINNED_CUDA):
        return Build(LAST_FOR_CUDA_12)
    return Build()


def explain(cuda: int) -> None:
    """Say how to get another build if one for this CUDA, which is or will be installed, cannot use all GPUs."""
    if cuda < PINNED_CUDA:
        return
    reason = obstacle(PINNED_CUDA)
    if reason is None:
        return
    consequence = "that GPU stays idle" if usable_gpus(PINNED_CUDA) else "it trains on the CPUs"
    version = fitting().version
    words = f"TORCH_VERSION={version}" if version else "TORCH_VERSION=X TORCH_INDEX=URL (see docs/installation.md)"
    print(f"torch     WARNING: {reason}, so {consequence}")
    print(f"          For a build that uses all GPUs: make env {words}", flush=True)


def oldest_gcc(version: str) -> int:
    """Return the oldest GCC that compiles the headers of this PyTorch, or of the pinned one if `version` is empty."""
    release = [int(number) for number in re.findall(r"\d+", version)[:2]]
    needs_cxx_20 = not release or release >= [2, 14]
    return 11 if needs_cxx_20 else 9
