"""Comparing and mixing weights on a GPU, in few kernels and with little temporary memory.

On a CPU small blocks keep the weights in the cache. On a GPU every block costs launches, so whole flat buffers are
combined in place, and blocks only bound the size of what has to be copied.

The copies to and from host memory overlap with the computation, except with AD-PSGD, and where `complete` is an
all-reduce. A partner on the same host gets the weights only when this learner has queued all kernels of the step, so a
straggler delays it more than on CPUs.
"""

import torch
from torch import Tensor

from horovod_dpsgd.gossip.blocks import Blocks
from horovod_dpsgd.parameters import FlatParameters, scratch_elements
from horovod_dpsgd.pytorch.devices import Readback

SAMPLE = 1000  # numbers by which weights are judged to be finite


class GPUMixer:
    """Computes with flat buffers [numel] of published weights, all of one dtype. Mixing overwrites the buffers."""

    def __init__(self, parameters: FlatParameters, dtype: torch.dtype) -> None:
        self._parameters = parameters
        self._compared = Blocks(parameters, scratch_elements(parameters.nbytes, dtype))
        self._converted = Blocks(parameters, scratch_elements(parameters.nbytes, parameters.dtype))
        self._were_finite: list[Readback] = []

    def equal(self, published: Tensor) -> bool:
        """Return whether the weights, rounded to its dtype, have the bits of `published`. The host waits once."""
        blocks = self._compared.now()
        scratch = published.new_zeros(max(block.stop - block.start for block in blocks))
        differs = published.new_empty(len(blocks), dtype=torch.bool)
        for block, flag in zip(blocks, differs, strict=True):
            part = scratch[: block.stop - block.start]
            torch._foreach_copy_(block.split(part), block.weights)
            # An equal block leaves zeros, which the next one needs as its padding
            bits = part.view(torch.int32).bitwise_xor_(published[block.start : block.stop].view(torch.int32))
            torch.any(bits, 0, out=flag)
        return not any(differs.tolist())

    def leave_out_non_finite(self, own: Tensor, others: list[Tensor]) -> None:
        """Overwrite with `own` each buffer that fails the test of `looks_finite`. The host does not wait."""
        stride = max(1, own.numel() // SAMPLE)
        self._were_finite = []
        for buffer in others:
            sample = buffer[::stride]
            is_finite = (sample.abs() < torch.inf).logical_or_(sample == own[::stride]).all()
            torch.where(is_finite, buffer, own, out=buffer)
            self._were_finite.append(Readback(is_finite))

    def were_finite(self) -> bool:
        """Return whether the last `leave_out_non_finite` has kept all buffers."""
        return all(bool(flag.result()) for flag in self._were_finite)

    def assign(self, terms: list[tuple[Tensor, float]]) -> None:
        """Set the weights to the sum of share x buffer, added in the given order."""
        self._converted.now()  # raises if the model has moved
        buffers, shares = zip(*((buffer, share) for buffer, share in terms if share), strict=True)
        dtype = buffers[0].dtype
        # 16 bits would be rounded after each term. Halves are exact, so their sum is rounded once
        wide = dtype if shares == (0.5, 0.5) else torch.promote_types(dtype, torch.float32)
        size = self._parameters.numel if wide == dtype else scratch_elements(self._parameters.nbytes, wide)
        for first, *others in zip(*(buffer.split(size) for buffer in buffers), strict=True):
            total = first.to(wide).mul_(shares[0])
            for other, share in zip(others, shares[1:], strict=True):
                total.add_(other, alpha=share)
            first.copy_(total)
            del total  # before the next one is allocated
        self._parameters.scatter(buffers[0])

    def add(self, own: Tensor, terms: list[tuple[Tensor, float]]) -> None:
        """Add share x (buffer - own) to the weights for each term, except where one of the two is not finite."""
        dtype = self._parameters.dtype
        for buffer, share in terms:
            if buffer is not own:
                buffer.sub_(own).nan_to_num_(0, 0, 0)
                for block in self._converted.now():
                    part = buffer[block.start : block.stop]
                    torch._foreach_add_(block.weights, block.split(part.to(dtype)), alpha=share)
