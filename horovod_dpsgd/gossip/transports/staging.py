"""Copies between the model's weights and the shared window. On a GPU they overlap with computation.

The host runs ahead of the GPU: when it has queued a step's backward pass, most of it is still to be computed. It can
therefore wait for copies on a separate stream without delaying the computation.
"""

import torch
from torch import Tensor


class Staging:
    """Copies weights between a device and host memory, and waits for each copy.

    at_once: whether a copy to host memory is complete when it returns. If not, `copy_out` starts it.
    """

    at_once = True

    def __init__(self, device: torch.device) -> None:
        self._device = device

    def copy_out(self, weights: Tensor, area: Tensor) -> None:
        """Start to copy weights to `area`, with the values that they have after all computation queued so far."""
        area.copy_(weights)

    def copied_out(self) -> bool:
        """Return whether the last copy out is complete. Any thread may call it."""
        return True

    def finish_copy_out(self) -> None:
        """Return when the last copy out is complete."""

    def copy_in(self, areas: list[Tensor]) -> list[Tensor]:
        """Return `areas` on the weights' device. Copies stay valid until the next copy out has ended."""
        return [area.to(self._device) for area in areas]

    def copy_in_joined(self, parts: list[Tensor]) -> Tensor:
        """Like `copy_in`, for the consecutive parts of one tensor."""
        return torch.cat(parts).to(self._device)


def staging(device: torch.device) -> Staging:
    return _OnGPU(device) if device.type == "cuda" else Staging(device)


class _OnGPU(Staging):
    at_once = False

    def __init__(self, device: torch.device) -> None:
        super().__init__(device)
        self._stream = torch.cuda.Stream(device)
        self._out, self._in = (torch.cuda.Event(blocking=True) for _ in range(2))  # blocking: the host does not spin
        self._copies: list[Tensor] = []

    def copy_out(self, weights: Tensor, area: Tensor) -> None:
        self._stream.wait_stream(torch.cuda.current_stream(self._device))
        with torch.cuda.stream(self._stream):
            area.copy_(weights, non_blocking=True)
            self._out.record()

    def copied_out(self) -> bool:
        return self._out.query()

    def finish_copy_out(self) -> None:
        self._out.synchronize()

    def copy_in(self, areas: list[Tensor]) -> list[Tensor]:
        return self._fill(self._buffers(len(areas), len(areas[0]), areas[0].dtype), areas) if areas else []

    def copy_in_joined(self, parts: list[Tensor]) -> Tensor:
        sizes = [len(part) for part in parts]
        (joined,) = self._buffers(1, sum(sizes), parts[0].dtype)
        self._fill(list(joined.split(sizes)), parts)
        return joined

    def _buffers(self, count: int, numel: int, dtype: torch.dtype) -> list[Tensor]:
        # Allocated on this stream: other memory may be reused while queued computation still needs it
        with torch.cuda.stream(self._stream):
            while len(self._copies) < count:
                self._copies.append(torch.empty(numel, dtype=dtype, device=self._device))
        return self._copies[:count]

    def _fill(self, copies: list[Tensor], areas: list[Tensor]) -> list[Tensor]:
        with torch.cuda.stream(self._stream):
            for copy, area in zip(copies, areas, strict=True):
                copy.copy_(area, non_blocking=True)
            self._in.record()
        self._in.synchronize()
        return copies
