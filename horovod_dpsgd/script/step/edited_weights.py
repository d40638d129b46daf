"""Notice weights that a script has changed after its last step on some ranks only, as when rank 0 loads the best ones.

A mean that the script has not asked for must leave these alone. What all ranks do alike, such as clamping the weights
after each step, is part of training.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from enum import Enum, auto
from itertools import count
from typing import NamedTuple

import torch
from torch import Tensor, nn

from horovod_dpsgd.gossip.exchange import ROUNDING
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.pytorch.samples import Sample, view
from horovod_dpsgd.pytorch.tensors import version
from horovod_dpsgd.script.observer import StepObserver


class Extent(Enum):
    """How much of a tensor's sample has changed."""

    NONE = auto()
    SOME = auto()
    MOST = auto()  # not all: a weight near zero may stay within the rounding on one rank only
    UNKNOWN = auto()  # a frozen tensor has changed, but perhaps long before the last step


class Edit(NamedTuple):
    """What a rank has done to a tensor.

    Attributes:
        writes: PyTorch's count of them, if the sample has changed. It tells a load from a change that all ranks make.
    """

    extent: Extent = Extent.NONE
    writes: int = 0


type Edits = dict[int, Edit]  # by the id of the tensor


class _Described(NamedTuple):
    """What the ranks compare of a tensor. It has no `edit` if it is not watched."""

    shape: tuple[int, ...]
    dtype: str
    edit: Edit | None


class EditDetector(StepObserver):
    """Keeps a sample of a model's weights from the last step of any of its optimizers.

    PyTorch's count of writes alone would miss those to `p.data`, and include those that the script has undone.
    """

    def __init__(self) -> None:
        self._watched: dict[int, list[Tensor]] = {}  # by the id of their optimizer
        self._samples: list[Sample] = []  # one for each device
        self._left: list[tuple[Sequence[Tensor], list[int], Tensor]] = []  # of each: its tensors, sizes and numbers
        self._versions: dict[int, int] = {}  # by the id of the tensor
        self._frozen: dict[str, Tensor] = {}  # by name: a sample of each other parameter, which is taken only once

    def watch(self, optimizer: torch.optim.Optimizer, model: nn.Module, trained: Iterable[Tensor]) -> None:
        """Compare the model's `trained` weights from the next step on, instead of that optimizer's earlier ones."""
        ids = set(map(id, trained))
        self._watched[id(optimizer)] = [p for p in model.parameters() if id(p) in ids]
        self._make_samples()
        self._frozen = {name: view(p).to("cpu", copy=True) for name, p in self._others_of(model).items()}

    def _others_of(self, model: nn.Module) -> dict[str, Tensor]:
        watched = self._weights()
        return {name: p for name, p in model.named_parameters() if id(p) not in watched and not p.is_meta}

    def _weights(self) -> dict[int, Tensor]:
        return {id(p): p for weights in self._watched.values() for p in weights}

    def _make_samples(self) -> None:
        by_device = defaultdict(list)
        for p in self._weights().values():
            by_device[p.device].append(p)
        self._samples = [Sample(tensors) for tensors in by_device.values()]

    def end_step(self) -> None:
        self._left = []
        self._versions = self._present_versions()
        for sample in self._samples:
            numbers = sample.copy()
            self._left.append((sample.tensors, sample.sizes, numbers))

    def _present_versions(self) -> dict[int, int]:
        return {id(p): version(p) for sample in self._samples for p in sample.tensors}

    @contextmanager
    def ignoring_writes(self) -> Iterator[None]:
        """Do not count the writes of a block that restores the weights, such as `averaged()`."""
        before = self._present_versions()
        try:
            yield
        finally:
            after = self._present_versions()
            for key in self._versions.keys() & before.keys() & after.keys():
                self._versions[key] += after[key] - before[key]

    def end(self) -> None:
        self._make_samples()  # the present ones' views would keep the weights' memory after `model.cpu()`

    def edits(self, model: nn.Module) -> Edits:
        """Return what this rank has done to each trained weight since the last step.

        A frozen one is listed if it has changed at any time, as when an adapter is merged into it.
        """
        edits = dict.fromkeys(self._weights(), Edit())
        for name, p in self._others_of(model).items():
            if name in self._frozen and _extent(self._frozen[name], view(p).cpu()) is not Extent.NONE:
                edits[id(p)] = Edit(Extent.UNKNOWN)
        for tensors, sizes, numbers in self._left:
            for p, before in zip(tensors, numbers.cpu().split(sizes), strict=True):
                extent = _extent(before, view(p).cpu())
                if extent is not Extent.NONE:
                    edits[id(p)] = Edit(extent, version(p) - self._versions[id(p)])
        return edits


def edited_alike(model: nn.Module, tensors: list[Tensor], edits: Edits, learners: Learners) -> list[Tensor]:
    """Return those tensors that all ranks still have, and have treated alike since the last step. Collective.

    If the ranks have changed several tensors unlike each other, and fewer alike, one of them has loaded or pruned its
    model. None is returned then: the samples miss sparse changes, and there are none of BatchNorm's statistics.
    """
    by_name = _by_name(model, tensors)
    own = {name: _Described(tuple(t.shape), str(t.dtype), edits.get(id(t))) for name, t in by_name.items()}
    first, *others = learners.gather(own)
    alike = {name for name, described in first.items() if all(other.get(name) == described for other in others)}
    watched = {name for name in first if all(name in each and each[name].edit for each in (first, *others))}
    changed_alike = {name for name in watched & alike if first[name].edit.extent in (Extent.SOME, Extent.MOST)}
    if len(watched - alike) > max(1, len(changed_alike)):
        return []
    return [by_name[name] for name in first if name in alike]


def _by_name(model: nn.Module, tensors: list[Tensor]) -> dict[str | int, Tensor]:
    """Tensors beside the model, such as master weights, get numbers."""
    names = {id(t): name for name, t in (*model.named_parameters(), *model.named_buffers())}
    numbers = count()
    return {names.get(id(t)) or next(numbers): t for t in tensors}


def _extent(before: Tensor, now: Tensor) -> Extent:
    """Rounding does not count: a schedule-free optimizer's `eval()` and `train()` leave some."""
    if before.shape != now.shape:
        return Extent.MOST
    before = before.double()
    size = float(before.nan_to_num(0, 0, 0).norm())
    is_same = torch.isclose(before, now.double(), rtol=0, atol=ROUNDING * size, equal_nan=True)
    if is_same.all():
        return Extent.NONE
    return Extent.MOST if is_same.float().mean() < 1 / 4 else Extent.SOME
