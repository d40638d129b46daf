"""Identify a GPU, and read small results from it without waiting for it."""

import time

import torch
from torch import Tensor


def other_accelerator() -> str | None:
    """Return the device type of this host's accelerators if they are not CUDA's, such as "xpu" for Intel's GPUs."""
    kinds = (kind for kind in ("xpu", "hpu", "npu", "mlu", "musa") if hasattr(torch, kind))
    return None if torch.cuda.is_available() else next((k for k in kinds if getattr(torch, k).is_available()), None)


def gpu_name(index: int) -> str:
    """Return a name of this process's GPU number `index` that is the same for all processes of its host."""
    return str(torch.cuda.get_device_properties(index).uuid)


def time_when_idle(device: torch.device) -> float:
    """Wait until the device has done all that is queued, and return `time.perf_counter()`."""
    if device.type == "cuda":
        torch.cuda.synchronize(device)
    return time.perf_counter()


def empty_mask(like: Tensor) -> Tensor:
    """Return the `out` for a comparison: booleans on a GPU, and numbers on a CPU, which is slow with booleans."""
    return torch.empty_like(like, dtype=None if like.is_cpu else torch.bool)


class Readback:
    """An asynchronous copy to host memory. `result` does not block if the GPU has been synchronized since."""

    def __init__(self, tensor: Tensor) -> None:
        self._copy = tensor.detach().to("cpu", non_blocking=tensor.is_cuda)
        self._copied = torch.cuda.current_stream(tensor.device).record_event() if tensor.is_cuda else None

    def is_ready(self) -> bool:
        """Return whether `result` would return at once."""
        return self._copied is None or self._copied.query()

    def result(self) -> Tensor:
        if self._copied is not None and not self._copied.query():
            self._copied.synchronize()
        return self._copy


def is_capturing() -> bool:
    """Return whether kernels are being recorded into a CUDA graph, instead of run."""
    return torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()
