"""Find moving averages of weights inside a model: the momentum encoder of MoCo and BYOL, or a teacher.

They are frozen parameters or buffers, so they are not exchanged. They still differ between learners, because the
weights that they track differ.
"""

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import filterfalse

import torch
from torch import Tensor, nn

from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.parameters import MIN_SCRATCH, running_statistics
from horovod_dpsgd.pytorch.tensors import is_wrapper

INTEGER_DTYPES = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
ROW = 2**14  # words that `_hash` reduces to one number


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

    def to_average(self, tensors: Sequence[Tensor], learners: Learners) -> list[Tensor]:
        """Return the tensors that differ between learners, except `buffers` that follow no weight. Collective."""
        masks = {id(b) for b in self.buffers if not self.follows(b)}
        gathered = learners.gather([(fingerprint(t), id(t) in masks) for t in tensors])
        chosen = []
        for tensor, of_learners in zip(tensors, zip(*gathered, strict=True), strict=True):
            differs = len(set(of_learners)) > 1
            if differs and not any(is_mask for _, is_mask in of_learners):
                chosen.append(tensor)
        return chosen


def moving_averages(
    model: nn.Module, others: Sequence[nn.Module], trained: Iterable[Tensor], learners: Learners
) -> list[Tensor]:
    """Return the model's frozen parameters and the moving averages in buffers that differ between learners. Collective.

    Args:
        model: The model that is trained.
        others: More modules whose buffers may be moving averages of its weights.
        trained: The parameters that are not frozen.
        learners: The ranks to compare.
    """
    known = {id(p) for p in trained}
    frozen = [p for p in model.parameters() if id(p) not in known and p.is_floating_point() and not is_wrapper(p)]
    followers = Followers(model, [model, *others])
    return followers.to_average([*frozen, *followers.buffers], learners)


def fingerprint(tensor: Tensor) -> int:
    """Return a number that changes with the values and their order, but not with the device or memory format."""
    return int(fingerprints([tensor]))


def fingerprints(tensors: Iterable[Tensor]) -> Tensor:
    """Return the `fingerprint` of each tensor, on their device: the host does not wait for them."""
    hashes = torch.cat([_hash(_words(t)) for t in tensors])
    return hashes ^ (hashes >> 32)  # the low bits of round numbers are zero, and so are those of their products


def _words(t: Tensor) -> Tensor:
    """Return the values in row-major order as 32-bit integers, or as bytes if they do not fill these."""
    data = t.detach().contiguous().as_strided((t.numel(),), (1,)).view(torch.uint8)
    if len(data) % 4:
        return data
    if data.storage_offset() % 4:
        data = data.clone()  # a view as int32 must be aligned
    return data.view(torch.int32)


def _hash(words: Tensor) -> Tensor:
    """Return sum_i key_i word_i modulo 2^64, [1]. For more words than keys, return the hash of their rows' hashes."""
    keys = _keys(words.device)
    if len(words) <= ROW:
        return (words * keys[: len(words)]).sum(0, keepdim=True)
    rows = words.unfold(0, ROW, ROW)
    rest = words[len(words) // ROW * ROW :]
    # The products take twice the memory of a part. Those of a CPU stay in its cache, and a GPU has few launches
    gpu_parts = min(16, len(words) // MIN_SCRATCH + 1)
    parts = rows.split(4) if words.is_cpu else rows.chunk(gpu_parts)
    products = keys.new_empty(parts[0].shape)
    sums = [products[: len(part)].copy_(part).mul_(keys).sum(1) for part in parts]
    return _hash(_words(torch.cat([*sums, _hash(rest)])))


@lru_cache
def _keys(device: torch.device) -> Tensor:
    """Return ROW random numbers. Saved states depend on them, so they do not come from PyTorch's generator."""
    data = bytearray(hashlib.shake_128().digest(8 * ROW))
    return torch.frombuffer(data, dtype=torch.int64).to(device, non_blocking=True)
