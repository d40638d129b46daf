"""Whether PyPI's build of PyTorch can use the GPUs of this machine. `bootstrap.py` asks before it downloads it."""

from __future__ import annotations

import re
import shutil
import subprocess
from typing import NamedTuple

PACKAGES = ("torch", "torchvision", "torchaudio")  # they must be built for the same CUDA
PINNED_CUDA = 13  # of the versions in requirements.txt
OLDEST_DRIVER = 580  # for that CUDA
LOWEST_CAPABILITY = 7.5  # for which that build has kernels
OLDEST_GCC = 11  # that compiles PyTorch's headers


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


def obstacle() -> str | None:
    """Return why PyPI's build cannot use all GPUs, or None if nothing speaks against it."""
    driver = min(query("driver_version"), default=OLDEST_DRIVER)
    if driver < OLDEST_DRIVER:
        needs = f"NVIDIA's driver {OLDEST_DRIVER}, but this machine has {int(driver)}"
        return f"PyTorch for CUDA {PINNED_CUDA} needs {needs}, so it trains on the CPUs"
    lowest = min(query("compute_cap"), default=LOWEST_CAPABILITY)
    if lowest < LOWEST_CAPABILITY:
        needs = f"compute capability {LOWEST_CAPABILITY}, but a GPU has {lowest}"
        return f"PyTorch for CUDA {PINNED_CUDA} needs {needs}, so that GPU stays idle"
    return None


def explain(cuda: int) -> None:
    """Say how to get another build if one for this CUDA, which is or will be installed, cannot use all GPUs."""
    reason = obstacle() if cuda >= PINNED_CUDA else None
    if reason:
        print(f"torch     WARNING: {reason}")
        print("          For another build: make env TORCH_VERSION=X TORCH_INDEX=URL (see the manual)", flush=True)
