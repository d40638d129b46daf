"""The exchange with the few partners of a topology: pairwise, without a barrier.

Every learner has two areas in the window, for the weights of even and of odd steps. It waits for two events only: its
partners of step t have published their weights of t, and its partners of step t-2 have mixed the weights of t-2, whose
area is written next. Neither event depends on a later step of any learner, so waits cannot form a cycle.

Weights of partners on this node are read in place, and the window's counters say when. Weights of partners on other
nodes are exchanged by messages during forward and backward, and the completion of a message says when.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial

import numpy as np
import torch
from torch import Tensor

from horovod_dpsgd.gossip.engine import Pending
from horovod_dpsgd.gossip.partners import Observer, PartnerExchange
from horovod_dpsgd.gossip.staging import staging
from horovod_dpsgd.gossip.window import Window
from horovod_dpsgd.job.waiting import UNEQUAL

# The window's counters: the last step whose weights are published, the number of steps mixed, whether this learner has
# left the exchange (these three never decrease), and its learning rate.
PUBLISHED, MIXED, LEFT, RATE = 0, 1, 2, 3


@dataclass
class Round:
    """This learner's part in the exchange of one step.

    sent, received: the messages of this step, by the rank of the partner on another node.
    """

    partners: list[int]
    sent: dict[int, Pending] = field(default_factory=dict)
    received: dict[int, Pending] = field(default_factory=dict)


class NeighbourExchange(PartnerExchange):
    """The exchange with partners on this and on other nodes by MPI.

    With a GPU, `publish` starts the copy to main memory. The progress engine sends the copy to other nodes when it is
    complete. Partners on this node are told in `mix`, when the host has queued the rest of the step, so a slow learner
    delays them. With a CPU they can read the weights before.
    """

    def _allocate(self) -> None:
        learners, parameters = self.learners, self.parameters
        self.window = Window(learners, lambda _: [parameters.numel] * 2, self._dtype)
        self._staging = staging(parameters.device)
        self._flat = parameters.zeros().to(self._dtype) if not self._staging.at_once else None  # the copy on the GPU
        self._inboxes: list[Tensor] = []  # receive buffers, one for each partner on another node
        if learners.size > 1:
            self.window.touch()
            if parameters.device.type == "cuda":
                self.window.pin()

    def restart(self, step: int) -> None:
        super().restart(step)
        self._rounds: dict[int, Round] = {}  # by step, as long as others may still read its weights
        for counter, value in ((PUBLISHED, step - 1), (MIXED, step), (LEFT, 0)):  # no learner reads them now
            self.window.post(counter, value)
        self.learners.barrier("the start of the exchange")

    def settle(self) -> None:
        self.publish()  # or partners would wait for this step's messages
        self._post_published()
        for round_ in self._rounds.values():
            self._wait_for_messages(round_.received)
            self._wait_for_messages(round_.sent)
        self.learners.barrier("the end of the exchange")

    def close(self) -> None:
        self.publish()
        self._post_published()
        self.window.post(LEFT, 1)  # a learner that waits for a later step of this one then raises an error
        super().close()

    def _free(self) -> None:
        self.window.free()

    # Publishing

    def _buffer(self, step: int) -> Tensor:
        for old in [old for old in self._rounds if old <= step - 2]:
            round_ = self._rounds.pop(old)
            for k in filter(self.learners.shares_memory_with, round_.partners):
                self.learners.wait_for(partial(self._has_mixed, k, old), partial(self._stalled_on_node, k))
            self._wait_for_messages(round_.sent)
        return self.window.areas[step % 2]

    def _copy_out(self) -> Tensor:
        if self._flat is None:
            return super()._copy_out()
        self._staging.copy_out(self.parameters.gather(out=self._flat), self._buffer(self._due))
        return self._flat

    def _start(self) -> None:
        step = self._due
        self._row = self.topology.row(step, self.learners.rank)
        self._round = Round([k for k in self._row if k != self.learners.rank])
        if self._round.partners:
            self._rounds[step] = self._round
        if self._engine:
            away = self.learners.on_other_nodes(self._round.partners)
            while len(self._inboxes) < len(away):
                pinned = self.parameters.device.type == "cuda"
                self._inboxes.append(torch.empty_like(self.window.areas[0], pin_memory=pinned))
            for k, inbox in zip(away, self._inboxes, strict=False):
                area = self.window.areas[step % 2]
                # Sending comes first: MPI's answer to the partner's request to send would queue behind these weights
                # over TCP, and the two directions would take turns
                self._round.sent[k] = self._engine.send(area, k, step, partial(self._is_copied_out, step))
                self._round.received[k] = self._engine.receive(inbox, k, step)
        if self._staging.at_once:
            self._post_published()

    def _is_copied_out(self, step: int) -> bool:
        """Return whether the weights of a step are in main memory. Called on the progress engine's thread."""
        return step < self.step or self._staging.copied_out()

    def _post_published(self) -> None:
        """Wait until the weights of this step are in main memory, then let partners on this node read them."""
        self._staging.finish_copy_out()
        if self.observer is not None:
            self.window.post(RATE, int(np.float64(self.observer.rate).view(np.int64)))
        self.window.post(PUBLISHED, self._due)

    # Mixing

    def _wait_for_others(self) -> None:
        self._post_published()  # before waiting, or two partners would wait for each other; a GPU computes meanwhile
        partners = self._round.partners
        for k in filter(self.learners.shares_memory_with, partners):
            self.learners.wait_for(partial(self._has_published, k), partial(self._stalled_on_node, k))
        self._wait_for_messages(self._round.received)
        inboxes = dict(zip(self._round.received, self._inboxes, strict=False))
        areas = [inboxes[k] if k in inboxes else self.window.area(k, self.step % 2) for k in partners]
        self._partner_weights = dict(zip(partners, self._staging.copy_in(areas), strict=True))
        if self.observer is not None and self.learners.rank == 0:
            self._compare(self.observer)

    def _compare(self, observer: Observer) -> None:
        for k, partner_weights in self._partner_weights.items():
            observer.weights(self._own, k, partner_weights)
            if self.learners.shares_memory_with(k):
                observer.rates(k, float(np.int64(self.window.counters(k)[RATE]).view(np.float64)))

    def _end(self) -> None:
        self.window.post(MIXED, self.step)

    # Waiting

    def _wait_for_messages(self, messages: dict[int, Pending]) -> None:
        for k, pending in messages.items():
            self.learners.wait_for(pending.done, partial(self._stalled_between_nodes, k))

    def _has_published(self, k: int) -> bool:
        """Return whether a partner on this node has published its weights of this step.

        Raises RuntimeError if it has left the exchange before.
        """
        published, _, left, *_ = self.window.counters(k)
        if left:
            published, *_ = self.window.counters(k)  # read again: now all that it published before leaving is visible
        if left and published < self.step:
            raise RuntimeError(
                f"learner {k} has left after {published} steps, but learner {self.learners.rank} goes on to step "
                f"{self.step + 1}: all must take equally many. {UNEQUAL}"
            )
        return published >= self.step

    def _has_mixed(self, k: int, step: int) -> bool:
        """Return whether a partner on this node has finished reading the weights of a step."""
        _, mixed, left, *_ = self.window.counters(k)
        return mixed > step or bool(left)

    def _stalled_on_node(self, k: int) -> str:
        return f"{self._here()}: learner {k} has published {self.window.counters(k)[PUBLISHED]}"

    def _stalled_between_nodes(self, k: int) -> str:
        return f"{self._here()}: nothing new from learner {k} on {self.learners.hosts[k]}"
