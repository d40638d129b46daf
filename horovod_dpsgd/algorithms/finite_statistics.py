"""Undo what an overflow or a NaN in a batch has done to BatchNorm's running statistics.

They would stay NaN for good, and spoil every mean and checkpoint. DDP overwrites them with those of rank 0 in the next
forward pass, but a learner keeps its own.
"""

from collections import defaultdict

import torch
from torch import Tensor, nn

from horovod_dpsgd.parameters import running_statistics


class FiniteStatistics:
    """Keeps a copy of the last finite statistics. That takes a few kernels for all layers, and never waits for them."""

    def __init__(self, model: nn.Module) -> None:
        found = set(map(id, running_statistics(model)))
        self._places = [
            (module, name)
            for module in model.modules()
            for name, buffer in module.named_buffers(recurse=False)
            if id(buffer) in found
        ]
        self._last: dict[torch.device, Tensor] = {}
        self.keep()

    @torch.inference_mode(False)
    def keep(self) -> None:
        """Copy the model's statistics if all are finite. Otherwise give it the last copy."""
        by_device = defaultdict[torch.device, list[Tensor]](list)
        for module, name in self._places:
            buffer = getattr(module, name, None)  # a script may replace it, or turn the statistics off
            if type(buffer) is Tensor and buffer.dim() == 1:
                by_device[buffer.device].append(buffer.data)  # a graph may have saved the buffer

        for device, buffers in by_device.items():
            current = torch.cat(buffers)
            last = self._last.get(device)
            if last is not None and last.shape == current.shape:
                are_finite = torch.stack([last, current]).isfinite().all(1)
                is_spoilt = are_finite[0] > are_finite[1]
                current = torch.where(is_spoilt, last, current)
                torch._foreach_copy_(buffers, current.split([len(buffer) for buffer in buffers]))
            self._last[device] = current
