"""Decide when a learner publishes its weights: as early as possible, but after the script has finished changing them.

* Usually when the first forward pass of a step begins. Changes made after `step()`, such as clipping, are then part of
  what partners get, and a `torch.cuda.synchronize()` after `step()` does not wait for a partner.
* When the previous step ends, if no hook sees the forward passes (the model's `forward` is bypassed or compiled).
* When `step()` begins, if the script changes the weights after that point. The exchange is then not hidden.

The first steps are a trial. They publish in `step()`, and only check whether the earlier point would have been right.
"""

from typing import Any

import torch
from torch import Tensor

from horovod_dpsgd.algorithms.adaptable import Adaptable
from horovod_dpsgd.algorithms.dpsgd import DPSGD
from horovod_dpsgd.algorithms.moving import fingerprints
from horovod_dpsgd.script.state.frozen_weights import is_plain

REPEAT_WINDOW = 20  # exchanges: a script that changes its weights twice within this many is expected to keep doing it
NOTICE = 8  # steps between two checks for a learner's request to publish late


def must_agree(algorithm: Adaptable) -> bool:
    """Return whether all learners must publish at the same point of a step.

    NCCL's send kernel blocks until the partner publishes too. If a rank synchronizes its GPU while that partner waits
    in a collective call before it publishes, both deadlock.
    """
    group = algorithm.learners.group
    return algorithm.parameters.device.type != "cpu" and not group.uses_mpi and group.size > 1


class PublishTiming:
    """The point of a step at which one optimizer publishes. Creating and closing one is collective.

    Attributes:
        is_late: Whether that is the beginning of `step()`.
        sees_forward: Whether a hook sees the forward passes.
        changed_at: The last step before which the script had changed published weights.
    """

    def __init__(self, algorithm: Adaptable) -> None:
        self._algorithm = algorithm
        self.is_late = self.sees_forward = False
        self.changed_at: int | None = None
        self._mailbox = algorithm.learners.group.mailbox() if must_agree(algorithm) else None
        self._late_from: int | None = None
        self._before: Tensor | None = None
        self.begin_trial()

    def begin_trial(self) -> None:
        """Call it on all learners at once."""
        self._is_on_trial = isinstance(self._algorithm, DPSGD) and not self._algorithm.settings.mix_after_update
        self._has_failed = False

    def note_forward(self) -> None:
        """Record a forward pass, but only during the trial: later a single rank may run one, for a plot for example."""
        self.sees_forward |= self._is_on_trial

    def may_publish(self) -> bool:
        """At the early point: return whether to publish. During the trial remember the weights instead."""
        if self._is_on_trial:
            self._before = self._fingerprints()
        return not (self._is_on_trial or self.is_late)

    def observe(self) -> bool | None:
        """When `step()` begins: return whether the weights have changed since the early point; None if unknown."""
        before = self._before
        self._before = None
        return None if before is None else not torch.equal(before, self._fingerprints())

    def _fingerprints(self) -> Tensor:
        plain = [p for p in self._algorithm.parameters.parameters if is_plain(p)]
        return fingerprints(plain) if plain else torch.zeros(0, device="cpu")

    def decide(self, has_changed: bool | None) -> None:
        """Take the result of `observe` into account. Collective during the trial, if learners must agree."""
        if self._is_on_trial:
            own = has_changed, self.sees_forward, self.is_late
            everyone = self._algorithm.learners.gather(own) if self._mailbox else [own]
            changes, sees_forward, are_late = zip(*everyone, strict=True)
            # One change is not enough: some layers initialize themselves in their first forward pass
            self.is_late = any(are_late) or (any(changes) and self._has_failed)
            self.sees_forward = any(sees_forward)
            self._has_failed = any(changes)
            self._is_on_trial = not self.is_late and (any(changes) or False not in changes)
        elif self._mailbox and not self.is_late and self._algorithm.step % NOTICE == 0:
            for _, step in iter(self._mailbox.receive, None):
                self._late_from = min(step, self._late_from or step)
            self.is_late = self._late_from is not None and self._late_from <= self._algorithm.step

    def note_change(self) -> None:
        """Note that the script has changed published weights. If it does so repeatedly, publish late."""
        step = self._algorithm.step
        learners = self._algorithm.learners
        if self.has_changed_lately() and self._mailbox is None:
            self.is_late = True
        elif self.has_changed_lately() and self._mailbox and self._late_from is None:
            self._late_from = (step // NOTICE + 2) * NOTICE  # far enough ahead for all learners to learn of it
            for rank in set(range(learners.size)) - {learners.rank}:
                self._mailbox.send(self._late_from, rank)
        self.changed_at = step

    def has_changed_lately(self) -> bool:
        """Return whether the script has changed published weights within the last exchanges."""
        topology = self._algorithm.topology
        if self.changed_at is None or topology is None:
            return False
        return self._algorithm.step <= self.changed_at + REPEAT_WINDOW * topology.local_steps

    def state(self) -> list[Any]:
        return [self.is_late, self.changed_at]

    def load_state(self, state: list[Any]) -> None:
        self.is_late, self.changed_at = state

    def close(self) -> None:
        if self._mailbox:
            self._mailbox.close()
