"""Keep changes to frozen weights inside `averaged()` from reaching the training, without copying a large base."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from horovod_dpsgd.pytorch import samples
from horovod_dpsgd.pytorch.tensors import is_readable
from horovod_dpsgd.script.warnings import listed, log

MAX_COPIED_BYTES = 2**24
MIN_CHANGE = 1e-5  # relative. Merging an adapter and unmerging it again leaves rounding errors


class FrozenBase:
    """Restores a small base. Of a large one it compares a sample, since writes to `.data` leave no other trace.

    Attributes:
        changed: The tensors that a block has changed, by name, each with its sample from before.
    """

    def __init__(self) -> None:
        self.changed: dict[str, tuple[Tensor, Tensor]] = {}

    @contextmanager
    def protected(self, model: nn.Module, frozen: Mapping[str, Tensor]) -> Iterator[None]:
        """Enter it inside `averaging.averaged`, which afterwards points each parameter to its old memory."""
        problem = self._problem()
        if problem:
            log.warning("%s", problem)
        trained = {name: p for name, p in model.named_parameters() if name not in frozen}
        memory = {name: t.data for name, t in frozen.items() if is_readable(t.data) and not t.is_inference()}
        is_small = sum(t.nbytes for t in memory.values()) <= MAX_COPIED_BYTES
        before = {name: (t if is_small else samples.view(t)).clone() for name, t in memory.items()}
        try:
            yield
        finally:
            if memory and (removed := _removed(trained, model)):
                # As by peft's `merge_and_unload()`. Only the base has what they have learned
                log.warning("averaged() keeps changes to the frozen base, as the block has removed %s", listed(removed))
                for name, t in memory.items():
                    if t.shape == frozen[name].shape:
                        t.copy_(frozen[name].data)  # a merge may have assigned to `.data`
            elif is_small:
                for name, t in memory.items():
                    t.copy_(before[name])
            else:
                for name, sample in before.items():
                    if len(sample) and _has_changed(memory[name], sample):
                        self.changed.setdefault(name, (frozen[name], sample))

    def check(self) -> None:
        """Call it before the model is trained again. A script may merge its adapter at the end, or reload its base."""
        problem = self._problem()
        if problem:
            raise RuntimeError(problem)

    def _problem(self) -> str | None:
        for name in [name for name, pair in self.changed.items() if not _has_changed(*pair)]:
            del self.changed[name]
        if not self.changed:
            return None
        return (
            f"the frozen base ({listed(list(self.changed))}) was changed inside averaged(), and is too large to be "
            "restored, so a merged adapter may now count twice. Merge it into `copy.deepcopy(model)`, or unmerge it "
            "before the end of the block"
        )


def _removed(parameters: Mapping[str, Tensor], model: nn.Module) -> list[str]:
    """Return those that the model has lost. Pruning only renames a parameter, and FSDP replaces it under its name."""
    left = dict(model.named_parameters())
    ids = set(map(id, left.values()))
    return [name for name, p in parameters.items() if name not in left and id(p) not in ids]


def _has_changed(tensor: Tensor, before: Tensor) -> bool:
    tolerance = max(MIN_CHANGE, torch.finfo(before.dtype).eps)
    before = before.float()
    return bool((samples.view(tensor).to(before) - before).norm() > tolerance * before.norm())
