"""Measure whether learners drift apart in weights that no optimizer exchanges, such as a base that adapters merge into.

Exchanged weights stay together as long as their averages last, however far apart a large learning rate or
weak mixing keeps them. So their distance is never judged. It serves as the yardstick for a moving average of them.

Now and then learner 1 sends learner 0 a sample of some unexchanged weights that have changed. Neither waits.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor, nn

from horovod_dpsgd.algorithms import samples
from horovod_dpsgd.algorithms.adaptable import Adaptable
from horovod_dpsgd.algorithms.moving import fingerprint
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.parameters import running_statistics
from horovod_dpsgd.pytorch import ddp
from horovod_dpsgd.script.frozen_weights import is_plain
from horovod_dpsgd.script.warnings import listed, log

EVERY, LATER = 32, 256  # steps between two samples: at first, and from step LATER on
SENT = 4  # tensors in a message, so that MPI delivers it without the sender's help
FEWEST = 8  # numbers in a sample: the distance of fewer is a matter of chance
GROWTH = 3  # of a distance since it was first measured
BEYOND = 10  # times the largest distance of the most similar exchanged tensor, which a moving average stays within


class Drift:
    """Warns once if unexchanged weights drift apart. Creating and closing one is collective."""

    def __init__(self, algorithm: Adaptable) -> None:
        self._algorithm, self._mailbox = algorithm, algorithm.learners.group.mailbox()
        group = algorithm.learners.group
        self.is_on = algorithm.topology is not None and group.rank < 2 <= group.size
        self._taken: dict[int, dict[str, Tensor]] = {}  # samples by step: learner 1 keeps its first, learner 0 its last
        self._first: dict[str, float] = {}
        self._yardsticks: dict[str, float] = {}

    def is_due(self) -> bool:
        step = self._algorithm.step
        return self.is_on and step % (EVERY if step < LATER else LATER) == 0

    def measure(self, exchanged: Iterable[Tensor]) -> None:
        """Call it after a step that `is_due`. exchanged: the parameters of all optimizers."""
        model, step = self._algorithm.model, self._algorithm.step
        known, named = set(map(id, exchanged)), dict(model.named_parameters())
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
        for name in changed[:: -(-len(changed) // SENT) or 1]:
            alike = [k for k in now if id(named[k]) in known and named[k].shape == named[name].shape]
            twin = min(alike, key=lambda k, name=name: float(now[k].dist(now[name])), default=None)  # type: ignore[misc]
            pairs.append({k: now[k].tolist() for k in (name, twin) if k})
        if pairs:
            self._mailbox.send((step, pairs), 0)

    def _compare(self, own: dict[str, Tensor], pairs: list[dict[str, list[float]]]) -> None:
        """pairs: learner 1's samples of an unexchanged tensor and, if there is one, of the most similar exchanged."""
        named, drifting = dict(self._algorithm.model.named_parameters()), []
        for pair in (pair for pair in pairs if pair.keys() <= own.keys() & named.keys()):
            name, (distance, *twin) = next(iter(pair)), [float(own[k].dist(own[k].new_tensor(pair[k]))) for k in pair]
            self._yardsticks[name] = max([self._yardsticks.get(name, 0.0), *twin])
            rounding = torch.finfo(named[name].dtype).eps * float(own[name].norm())
            if distance > max(
                rounding, GROWTH * self._first.setdefault(name, distance), BEYOND * self._yardsticks[name]
            ):
                drifting.append(name)
        if drifting and self.is_on:
            self.is_on = False
            log.warning(
                "learners drift apart in %s: these weights are frozen or in no DecentralizedOptimizer, so nothing "
                "averages the script's changes to them. Compute such changes from the mean, or average them afterwards "
                "with horovod_dpsgd.init().mean()",
                listed(drifting),
            )

    def close(self) -> None:
        self._mailbox.close()


def _samples(named: dict[str, nn.Parameter]) -> dict[str, Tensor]:
    """Return samples in main memory, by one copy from each device."""
    views = {name: view for name, p in named.items() if len(view := samples.view(p)) >= FEWEST and not p.is_meta}
    result: dict[str, Tensor] = {}
    for kind in {(view.device, view.dtype) for view in views.values()}:
        part = {name: view for name, view in views.items() if (view.device, view.dtype) == kind}
        copies = torch.cat(list(part.values())).cpu().double().split([len(view) for view in part.values()])
        result.update(zip(part, copies, strict=True))
    return result


def unaveraged(model: nn.Module, learners: Learners) -> list[str]:
    """Inside `averaged()`: return the names of the saved tensors that still differ between learners. Collective.

    Counters and the vectors of spectral normalization differ by design, and so does what DDP was told to ignore.
    """
    expected = ddp.ignored(model) | set(map(id, running_statistics(model)))
    for module in model.modules():
        expected |= {id(module._buffers.get(name)) for name in module._non_persistent_buffers_set}
    named = [*model.named_buffers(), *((k, p) for k, p in model.named_parameters() if not p.is_floating_point())]
    checked = [(k, t) for k, t in named if id(t) not in expected and t.numel() > 1 and not k.endswith(("_u", "_v"))]
    first, *others = learners.gather({name: fingerprint(t) for name, t in checked if is_plain(t)})
    return [name for name, value in first.items() if any(other.get(name) != value for other in others)]
