"""Measure whether learners drift apart in weights that no optimizer exchanges, such as a base that adapters merge into.

Exchanged weights stay together as long as their averages persist, however far apart a large learning rate or
weak mixing keeps them. So their distance is not checked. It only serves as a bound for their moving averages.

Now and then the last rank sends rank 0 a sample of some unexchanged weights that have changed. Neither waits. Rank 1
would not do, as it may belong to the same learner.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import torch
from torch import Tensor, nn

from horovod_dpsgd.algorithms import samples
from horovod_dpsgd.algorithms.adaptable import Adaptable
from horovod_dpsgd.pytorch import ddp
from horovod_dpsgd.script.observer import StepObserver
from horovod_dpsgd.script.warnings import listed, log

EVERY, LATER = 32, 256  # steps between two samples: at first, and from step LATER on
MAX_TENSORS = 4  # tensors in a message, so that MPI delivers it without the sender's help
MIN_ELEMENTS = 8  # numbers in a sample: the distance of fewer is a matter of chance
GROWTH = 3  # a distance counts as drift only after it has grown by this factor
MARGIN = 10  # and exceeds that of the most similar exchanged tensor by this factor, which a moving average never does


class DriftCheck(StepObserver):
    """Warns once if unexchanged weights drift apart. Creating and closing one is collective.

    exchanged: returns the parameters of all optimizers.
    """

    def __init__(self, algorithm: Adaptable, exchanged: Callable[[], Iterable[Tensor]], is_enabled: bool) -> None:
        group = algorithm.learners.group
        self._algorithm, self._exchanged, self._mailbox = algorithm, exchanged, group.mailbox()
        self._is_enabled = is_enabled and group.size > 1 and group.rank in (0, group.size - 1)
        self._taken: dict[int, dict[str, Tensor]] = {}  # samples by step: the sender keeps its first, rank 0 its last
        self._first: dict[str, float] = {}
        self._references: dict[str, float] = {}  # the largest distance of the most similar exchanged tensor

    def end_step(self) -> None:
        model, step = self._algorithm.model, self._algorithm.step
        if not self._is_enabled or step % (EVERY if step < LATER else LATER):
            return
        known, named = set(map(id, self._exchanged())), dict(model.named_parameters())
        own = known | ddp.ignored(model)
        others = [name for name, p in named.items() if id(p) not in own]
        if not others:
            return
        self._taken[step] = now = _samples(named)
        if self._algorithm.learners.rank == 0:
            for _, (sent_at, pairs) in iter(self._mailbox.receive, None):
                self._compare(self._taken.get(sent_at, {}), pairs)
            self._taken = dict(list(self._taken.items())[-2:])
            return
        self._taken = dict(list(self._taken.items())[:1])
        (first,) = self._taken.values()
        changed = [name for name in others if name in now and not torch.equal(now[name], first.get(name, now[name]))]
        pairs = []
        for name in changed[:: -(-len(changed) // MAX_TENSORS) or 1]:
            similar = [k for k in now if id(named[k]) in known and named[k].shape == named[name].shape]
            closest = min(similar, key=lambda k: float(now[k].dist(now[name])), default=None)
            pairs.append({k: now[k].tolist() for k in (name, closest) if k})
        if pairs:
            self._mailbox.send((step, pairs), 0)

    def _compare(self, own: dict[str, Tensor], pairs: list[dict[str, list[float]]]) -> None:
        """pairs: the sender's samples of an unexchanged tensor and, if there is one, of the most similar exchanged."""
        named, drifting = dict(self._algorithm.model.named_parameters()), []
        for pair in (pair for pair in pairs if pair.keys() <= own.keys() & named.keys()):
            name = next(iter(pair))
            distance, *closest = [float(own[k].dist(own[k].new_tensor(pair[k]))) for k in pair]
            self._references[name] = max([self._references.get(name, 0.0), *closest])
            rounding = torch.finfo(named[name].dtype).eps * float(own[name].norm())
            if distance > max(
                rounding, GROWTH * self._first.setdefault(name, distance), MARGIN * self._references[name]
            ):
                drifting.append(name)
        if drifting and self._is_enabled:
            self._is_enabled = False
            log.warning(
                "learners drift apart in %s: these weights are frozen or in no DecentralizedOptimizer, so nothing "
                "averages the script's changes to them. Compute such changes from the mean, or average them afterwards "
                "with horovod_dpsgd.init().mean()",
                listed(drifting),
            )

    def close(self) -> None:
        self._mailbox.close()


def _samples(named: dict[str, nn.Parameter]) -> dict[str, Tensor]:
    """Return samples in host memory, by one copy from each device."""
    views = {k: view for k, p in named.items() if len(view := samples.view(p)) >= MIN_ELEMENTS and not p.is_meta}
    result: dict[str, Tensor] = {}
    for kind in {(view.device, view.dtype) for view in views.values()}:
        part = {name: view for name, view in views.items() if (view.device, view.dtype) == kind}
        copies = torch.cat(list(part.values())).cpu().double().split([len(view) for view in part.values()])
        result.update(zip(part, copies, strict=True))
    return result
