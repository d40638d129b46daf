"""Track whether this learner's weights are good, outdated or diverged. Only `Health` changes this state.

    GOOD ---------------- note_outdated(): the job has gone far without them ----> OUTDATED
    GOOD or OUTDATED ---- check(): they are not finite, or have exploded --------> DIVERGED
    any state ----------- accept(): they are the best that the job has ----------> GOOD, or ALL_DIVERGED with NaNs

Weights that are not good reach no partner, new learner, mean or checkpoint, and neither time nor training makes them
good. A learner accepts the weights that it starts with, a copy of good ones, or their mean. If nobody has good
weights, `Membership.fall_back` decides whether it may accept its own.

Each learner checks what it sends, so that one check serves every kind of exchange and the mean. Weights that jump may
be valid, as in a regression on unscaled targets. So a learner whose weights have jumped asks the others how large
theirs are at the same step, and is broken only if it is far beyond most of them. For a jump, the largest weight must
grow a hundredfold and exceed 100. Far beyond means a hundred times as large.

If the others already wait in `averaged()` for a learner whose weights are not good, it gets their mean. An outdated
learner keeps that mean as its own weights.
"""

from __future__ import annotations

import logging
import math
import statistics
from collections.abc import Callable, Iterable
from itertools import filterfalse
from typing import NamedTuple

import torch
from torch import Tensor

from horovod_dpsgd.job.elastic.link import Message
from horovod_dpsgd.job.elastic.malformed import field
from horovod_dpsgd.job.elastic.network import Network
from horovod_dpsgd.job.elastic.peer import Peer, WeightState
from horovod_dpsgd.pytorch.devices import Readback
from horovod_dpsgd.pytorch.tensors import is_wrapper
from horovod_dpsgd.system.once import Once

log = logging.getLogger(__name__)

JUMP = 100  # times the largest weight so far, or 1 if that is less
LARGEST = "largest"  # the tag of the questions and answers


class Survey(NamedTuple):
    """The largest finite absolute value of some tensors, and how many of their numbers are infinite and NaN."""

    largest: float = 0.0
    infinite: int = 0
    nan: int = 0

    def is_as_finite_as(self, other: Survey) -> bool:
        return self.infinite <= other.infinite and self.nan <= other.nan

    @classmethod
    def of_all(cls, parts: Iterable[Survey]) -> Survey:
        largest, infinite, nan = zip(cls(), *parts, strict=True)
        return cls(max(largest), sum(infinite), sum(nan))


def start_survey(tensors: Iterable[Tensor]) -> Callable[[], Survey]:
    """Reduce the tensors on their devices. Returns a function that waits for the result, on any thread."""
    by_device: dict[torch.device, list[Tensor]] = {}
    for t in filterfalse(is_wrapper, tensors):
        if t.is_floating_point() and t.itemsize > 1 and t.numel() and not t.is_sparse:
            by_device.setdefault(t.device, []).append(t.detach())
    started = [(group, Readback(_largest(group))) for group in by_device.values()]

    def result() -> Survey:
        parts = []
        for group, readback in started:
            sizes = readback.result().tolist()
            parts.append(Survey(max(filter(math.isfinite, sizes), default=0.0)))
            odd = [t for t, size in zip(group, sizes, strict=True) if not math.isfinite(size)]
            if odd:
                rows = [
                    torch.stack([t.nan_to_num(0, 0, 0).abs().max().double(), t.isinf().sum(), t.isnan().sum()])
                    for t in odd
                ]
                parts += [Survey(size, int(inf), int(nan)) for size, inf, nan in torch.stack(rows).tolist()]
        return Survey.of_all(parts)

    return result


def _largest(tensors: list[Tensor]) -> Tensor:
    """Return the largest absolute value of each tensor; NaN if it has one."""
    if not tensors[0].is_cpu and all(t.numel() < 2**31 for t in tensors):  # pytorch/pytorch#169930
        return torch.stack(torch._foreach_norm(tensors, math.inf))
    bounds = torch.stack([bound for t in tensors for bound in torch.aminmax(t)])  # on a CPU the norm is far slower
    return bounds.abs_().view(-1, 2).amax(1)


def survey(tensors: Iterable[Tensor]) -> Survey:
    return start_survey(tensors)()


class Health:
    """Makes the transitions of `Status.weights`.

    Attributes:
        outdated_since: The last step of the job that outdated weights have followed.
    """

    def __init__(self, network: Network) -> None:
        self._network = network
        self._weights = self._buffers = Survey(math.inf)
        self.outdated_since = 0
        self._warn_once = Once(log.warning)
        # of the last check, whose result other learners may ask for
        self._checked_at = [-1, 0]
        self._largest = 0.0
        self._questions: dict[Peer, list[int]] = {}  # the check that each of them waits for
        self._answers: dict[Peer, float] = {}
        network.handlers[LARGEST] = self._receive

    def accept(self, weights: Survey, buffers: Survey) -> None:
        """Accept these values as normal, including infinities such as a mask's. NaN weights are never accepted."""
        self._weights = weights
        self._buffers = buffers
        self._change_to(WeightState.ALL_DIVERGED if weights.nan else WeightState.GOOD)

    def note_outdated(self, since: int) -> None:
        if self._network.status.has_good_weights:
            self.outdated_since = since
            self._change_to(WeightState.OUTDATED)

    def _change_to(self, state: WeightState) -> None:
        if state != self._network.status.weights:
            self._network.announce(weights=state)

    def check(self, now: Survey, buffers: Survey | None = None) -> bool:
        """Return whether the weights may be sent.

        Args:
            buffers: The model's buffers. They are given for a mean, which precedes the step's exchange.
        """
        status = self._network.status
        usual = max(self._weights.largest, 1)
        if status.has_diverged:
            return False
        is_finite = now.is_as_finite_as(self._weights) and (buffers or Survey()).is_as_finite_as(self._buffers)
        if is_finite:
            with self._network.changed:
                self._checked_at = max(self._checked_at, [status.step, int(buffers is None)])
                self._largest = now.largest
                self._answer()
                if now.largest > JUMP * usual:
                    usual = max(self._largest_of_others(), usual)
        if is_finite and now.largest <= JUMP * usual:
            self._weights = now._replace(largest=min(now.largest, 2 * usual))  # or an explosion could pass step by step
            return status.has_good_weights
        self._warn_once(
            "learner %d, step %d: its weights %s. It is left out of averages, and takes over the state of a "
            "healthy learner if there is one",
            status.place,
            status.step,
            f"have jumped to {now.largest:.2g}" if is_finite else "are not finite",
        )
        self._change_to(WeightState.DIVERGED)
        return False

    def _largest_of_others(self) -> float:
        """Return the median of the healthy learners' largest weights at this check; without any, this learner's."""
        network = self._network
        self._answers = {}
        asked = network.training().values()
        for peer in asked:
            peer.post_urgent({"tag": [LARGEST], "at": self._checked_at})

        def healthy() -> list[Peer]:
            return [peer for peer in asked if peer.trains and peer.status.has_good_weights]

        network.changed.wait_for(lambda: self._answers.keys() >= set(healthy()), network.options.silence)
        return statistics.median_high([self._answers.get(peer, 0.0) for peer in healthy()] or [self._largest])

    def _receive(self, peer: Peer, message: Message) -> None:
        if "at" in message.header:
            self._questions[peer] = field(message.header, "at", list[int])
            self._answer()
        else:
            self._answers[peer] = field(message.header, "largest", float)

    def _answer(self) -> None:
        for peer in [peer for peer, at in self._questions.items() if at <= self._checked_at]:
            del self._questions[peer]
            peer.post_urgent({"tag": [LARGEST], "largest": self._largest})
