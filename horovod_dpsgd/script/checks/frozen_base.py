"""Keep changes to frozen weights inside `averaged()` from reaching the training, without copying a large base."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import torch
from torch import Tensor

from horovod_dpsgd.algorithms import samples
from horovod_dpsgd.algorithms.averaging import restored
from horovod_dpsgd.pytorch.tensors import is_readable
from horovod_dpsgd.script.warnings import listed

MAX_COPIED_BYTES = 2**24
MIN_CHANGE = 1e-5  # relative. Merging an adapter and unmerging it again leaves rounding errors


class FrozenBase:
    """Restores a small base. Of a large one it compares a sample, since writes to `.data` leave no other trace.

    changed: the tensors that a block has changed, by name, each with its sample from before.
    """

    def __init__(self) -> None:
        self.changed: dict[str, tuple[Tensor, Tensor]] = {}

    @contextmanager
    def protected(self, frozen: Mapping[str, Tensor]) -> Iterator[None]:
        self.check()
        frozen = {name: t for name, t in frozen.items() if is_readable(t.data) and not t.is_inference()}
        if sum(t.nbytes for t in frozen.values()) <= MAX_COPIED_BYTES:
            with restored(t.data for t in frozen.values()):
                yield
            return
        before = {name: (t, sample.clone()) for name, t in frozen.items() if len(sample := samples.view(t))}
        yield
        self.changed = {name: pair for name, pair in before.items() if _has_changed(*pair)}

    def check(self) -> None:
        """Call it before the model is used again. A script may merge its adapter at the end, or reload its base."""
        if names := [name for name, pair in self.changed.items() if _has_changed(*pair)]:
            raise RuntimeError(
                f"the frozen base ({listed(names)}) was changed inside averaged(), and is too large to be restored. "
                "Merge an adapter into `copy.deepcopy(model)`, or unmerge it before the end of the block"
            )
        self.changed = {}


def _has_changed(tensor: Tensor, before: Tensor) -> bool:
    tolerance, before = max(MIN_CHANGE, torch.finfo(before.dtype).eps), before.float()
    return bool((samples.view(tensor).to(before) - before).norm() > tolerance * before.norm())
