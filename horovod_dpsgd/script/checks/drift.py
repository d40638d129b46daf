"""Measure whether learners drift apart in weights that no optimizer exchanges, such as a base that adapters merge into.

Exchanged weights stay together as long as their averages persist, however far apart a large learning rate or
weak mixing keeps them. So their distance is not checked. It only serves as a bound for their moving averages.

Now and then the last learner sends the first a sample of some unexchanged weights that have changed. Neither waits.
"""

from collections.abc import Callable, Iterable

import torch
from torch import Tensor, nn

from horovod_dpsgd.algorithms.decentralized import Decentralized
from horovod_dpsgd.algorithms.learner import rank_local
from horovod_dpsgd.pytorch import ddp, samples
from horovod_dpsgd.script.observer import StepObserver
from horovod_dpsgd.script.warnings import listed, log

EVERY = 32  # steps between two samples, at first
LATER = 256  # steps between two samples, from step LATER on
READ_EVERY = 4  # steps between two reads of the mailbox, which under torchrun take a round trip
KEPT = 4  # samples of the first learner. The other one may be that far behind
MESSAGE = {"step": int, "pairs": list[dict[str, list[float]]]}
MAX_TENSORS = 4  # tensors in a message, so that MPI delivers it without the sender's help
MIN_ELEMENTS = 8  # numbers in a sample: the distance of fewer is a matter of chance
GROWTH = 3  # a distance counts as drift only after it has grown by this factor
MARGIN = 10  # and exceeds that of the most similar exchanged tensor by this factor, which a moving average never does


class DriftCheck(StepObserver):
    """Warns once if unexchanged weights drift apart. Creating and closing one is collective.

    Args:
        exchanged: Returns the parameters of all optimizers.
    """

    def __init__(self, algorithm: Decentralized, exchanged: Callable[[], Iterable[Tensor]], is_enabled: bool) -> None:
        self._algorithm = algorithm
        self._exchanged = exchanged
        self._learners = algorithm.counterparts
        self._mailbox = self._learners.mailbox("drift", MESSAGE)
        self._is_enabled = is_enabled and self._learners.size > 1 and algorithm.replica.rank == 0
        self._due = 0  # the step of the last sample. An asynchronous learner may have jumped over it
        self._initial: dict[str, Tensor] = {}  # the sender's first sample
        self._taken: dict[int, dict[str, Tensor]] = {}  # the first learner's last samples, by step
        self._arrived: dict[int, list[dict[str, list[float]]]] = {}  # the sender's, until the own one is taken
        self._first: dict[str, float] = {}
        self._references: dict[str, float] = {}  # the largest distance of the most similar exchanged tensor

    def end_step(self) -> None:
        step = self._algorithm.step
        due = step - step % (EVERY if step < LATER else LATER)
        if self._is_enabled and due != self._due:
            self._due = due
            self._take_sample()
        if self._taken and step % READ_EVERY == 0:
            self.finish()

    def finish(self) -> None:
        if self._taken:
            self._arrived |= {message["step"]: message["pairs"] for _, message in iter(self._mailbox.receive, None)}
        for step in [step for step in self._arrived if step <= self._due]:
            self._compare(self._taken.get(step, {}), self._arrived.pop(step))

    def _take_sample(self) -> None:
        model = self._algorithm.model
        rank = self._learners.rank
        training = self._learners.training()
        if len(training) < 2 or rank not in (training[0], training[-1]):
            return
        known = set(map(id, self._exchanged()))
        named = dict(model.named_parameters())
        own = known | ddp.ignored(model) | rank_local.with_gradients(model)
        others = [name for name, p in named.items() if id(p) not in own]
        if not others:
            return
        now = _samples(named)
        if rank == training[0]:
            self._taken = dict([*self._taken.items(), (self._due, now)][-KEPT:])
            return
        first = self._initial = self._initial or now
        changed = [name for name in others if name in now and not torch.equal(now[name], first.get(name, now[name]))]
        pairs = []
        for name in changed[:: -(-len(changed) // MAX_TENSORS) or 1]:
            similar = [k for k in now if id(named[k]) in known and named[k].shape == named[name].shape]
            closest = min(similar, key=lambda k: float(now[k].dist(now[name])), default=None)
            pairs.append({k: now[k].tolist() for k in (name, closest) if k})
        if pairs:
            self._mailbox.send({"step": self._due, "pairs": pairs}, training[0])

    def _compare(self, own: dict[str, Tensor], pairs: list[dict[str, list[float]]]) -> None:
        """Compare the samples of another learner with `own`, to find tensors that drift.

        Args:
            pairs: The sender's samples of an unexchanged tensor and, if there is one, of the most similar exchanged.
        """
        named = dict(self._algorithm.model.named_parameters())
        drifting = []
        sizes = {name: len(sample) for name, sample in own.items() if name in named}
        for pair in (pair for pair in pairs if pair and all(sizes.get(k) == len(pair[k]) for k in pair)):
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
