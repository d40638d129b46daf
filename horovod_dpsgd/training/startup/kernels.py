"""Apply the recipe key `fast_kernels`: TF32 for matrix products and convolutions, and cuDNN's autotuner."""

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch.backends import cudnn
from torch.backends.cuda import matmul

_has_enabled_tf32 = False


def configure(are_fast: bool | None) -> None:
    """Turn both on or off. A script that has asked for determinism, or for a precision, keeps that."""
    global _has_enabled_tf32
    if are_fast is False:
        cudnn.benchmark = cudnn.allow_tf32 = matmul.allow_tf32 = _has_enabled_tf32 = False
    elif are_fast and not (cudnn.deterministic or torch.are_deterministic_algorithms_enabled()):
        cudnn.benchmark = True
        if getattr(matmul, "fp32_precision", "none") == "none":  # before PyTorch 2.9 a script's choice cannot be seen
            matmul.allow_tf32 = _has_enabled_tf32 = True


@contextmanager
def full_precision() -> Iterator[None]:
    """Inside the block TF32 is off, if `configure` has turned it on."""
    if not _has_enabled_tf32:
        yield
        return
    of_convolutions = cudnn.allow_tf32
    cudnn.allow_tf32 = False
    matmul.allow_tf32 = False
    try:
        yield
    finally:
        cudnn.allow_tf32 = of_convolutions
        matmul.allow_tf32 = True


def gains_from_amp() -> bool:
    """Return whether the current GPU has tensor cores for bfloat16, as those since the A100 do."""
    return torch.cuda.get_device_capability() >= (8, 0)
