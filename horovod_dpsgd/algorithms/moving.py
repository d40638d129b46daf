"""Moving averages of weights inside a model: the momentum encoder of MoCo and BYOL, or a teacher.

They are frozen parameters or buffers, so they are not exchanged. They still differ between learners, because the
weights that they track differ.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import filterfalse

import torch
from torch import Tensor, nn

from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.parameters import MIN_SCRATCH, running_statistics
from horovod_dpsgd.pytorch.tensors import is_wrapper

INTEGER_DTYPES = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class Followers:
    """The buffers of `modules` that may be moving averages of the model's weights: they have the shape of one."""

    def __init__(self, model: nn.Module, modules: Iterable[nn.Module]) -> None:
        self._weights: defaultdict[tuple[int, ...], list[Tensor]] = defaultdict(list)
        for p in filterfalse(is_wrapper, model.parameters()):
            self._weights[tuple(p.shape)].append(p.detach())
        statistics = {id(b) for module in modules for b in running_statistics(module)}
        buffers = {id(b): b for module in modules for b in module.buffers() if id(b) not in statistics}
        fine = (b for b in buffers.values() if b.is_floating_point() and b.itemsize > 1)  # float8 has no arithmetic
        self.buffers = [b for b in fine if tuple(b.shape) in self._weights and not is_wrapper(b)]

    def follows(self, buffer: Tensor) -> bool:
        """Return whether a buffer is closer to some parameter than zero is. This excludes masks and unit vectors."""
        near = (p.to(buffer) for p in self._weights[tuple(buffer.shape)])
        return any(bool((buffer - p).norm() < p.norm()) for p in near)


def moving_averages(
    model: nn.Module, others: Sequence[nn.Module], trained: Iterable[Tensor], learners: Learners
) -> list[Tensor]:
    """Return the frozen parameters of the model, and the moving averages in buffers, that differ between learners.

    Collective. trained: the parameters that are not frozen.
    """
    known = {id(p) for p in trained}
    frozen = [p for p in model.parameters() if id(p) not in known and p.is_floating_point() and not is_wrapper(p)]
    followers = Followers(model, [model, *others])
    fingerprints = [(fingerprint(p), True) for p in frozen]
    fingerprints += [(fingerprint(b), followers.follows(b)) for b in followers.buffers]
    pairs = zip([*frozen, *followers.buffers], zip(*learners.gather(fingerprints), strict=True), strict=True)
    return [t for t, everyone in pairs if len(set(everyone)) > 1 and all(follows for _, follows in everyone)]


def fingerprint(tensor: Tensor) -> int:
    """Return a number that changes with the values: their sum as integers. It is quick, also on a GPU."""
    return int(fingerprints([tensor]))


def fingerprints(tensors: Iterable[Tensor]) -> Tensor:
    """Return the `fingerprint` of each tensor, on their device: the host does not wait for them."""
    words = (t.detach().contiguous().view(-1).view(INTEGER_DTYPES[t.itemsize]) for t in tensors)
    return torch.stack([_wrapping_sum(part).long() for part in words])


def _wrapping_sum(words: Tensor) -> Tensor:
    """Sum in at least 32 bits. A GPU makes a widened copy of narrower words, so many of them are summed in parts."""
    if words.itemsize < 4 and len(words) > MIN_SCRATCH:
        words = torch.stack([part.sum(dtype=torch.int32) for part in words.chunk(16)])
    return words.sum(dtype=torch.promote_types(words.dtype, torch.int32))
