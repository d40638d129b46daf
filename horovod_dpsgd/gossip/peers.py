"""The exchange with the few partners of a topology by torch.distributed, through gloo and main memory.

Both learners of a pair send and receive at the same time, during forward and backward. The messages of a pair arrive in
the order of steps, and a step ends only when its messages have come and gone.
"""

from __future__ import annotations

import threading
from functools import partial
from queue import SimpleQueue
from typing import cast

import torch
from torch import Tensor, distributed

from horovod_dpsgd.gossip.partners import PartnerExchange
from horovod_dpsgd.job.groups import Group
from horovod_dpsgd.job.groups.torch_distributed import TorchGroup

RATE_BYTES = 64  # what follows the weights in a message: the learning rate, and padding to a whole cache line


class PeerExchange(PartnerExchange):
    """The exchange by messages between processes."""

    weights_by_gloo = True

    def _allocate(self) -> None:
        self._numel = self.parameters.numel if self.weights_by_gloo else 0  # of the weights in a message
        self._message = torch.zeros(self._numel + RATE_BYTES // self._dtype.itemsize, dtype=self._dtype, device="cpu")
        self._inboxes: list[Tensor] = []
        self._swap = _Swap(self.learners.group)  # gloo tells these messages from collective operations

    def settle(self) -> None:
        self.publish()  # or partners would wait for this step's messages
        self._wait_for_messages()

    def finish_messages(self) -> None:
        # If gloo returns to a thread while Python ends, the process aborts
        self.learners.wait_for(self._swap.has_ended, partial(self._stalled, list(self._swap.partners)))
        self._swap.close()

    def _buffer(self, step: int) -> Tensor:
        return self._message[: self._numel]  # partners have the last step's, or it would not have ended

    def _start(self) -> None:
        self._row = self.topology.row(self._due, self.learners.rank)
        partners = sorted(k for k in self._row if k != self.learners.rank)
        while len(self._inboxes) < len(partners):
            self._inboxes.append(torch.zeros_like(self._message))
        if self.observer is not None:
            self._rate(self._message).fill_(self.observer.rate)
        self._received = dict(zip(partners, self._inboxes, strict=False))
        self._swap.begin(self._message, self._received)

    def _rate(self, message: Tensor) -> Tensor:
        return message[self._numel :].view(torch.float64)[:1]

    def _wait_for_others(self) -> None:
        self._wait_for_messages()
        self._partner_weights = {k: self._weights_of(k) for k in self._received}
        if self.observer is not None and self.learners.rank == 0:
            for k, partner_weights in self._partner_weights.items():
                self.observer.weights(self._own, k, partner_weights)
                self.observer.rates(k, self._rate(self._received[k]).item())

    def _weights_of(self, partner: int) -> Tensor:
        return self._received[partner][: self._numel].to(self.parameters.device)

    def _wait_for_messages(self) -> None:
        self.learners.wait_for(self._swap.done, partial(self._stalled, list(self._swap.partners)))

    def _stalled(self, partners: list[int]) -> str:
        return f"{self._here()}: nothing new from learner {' or '.join(map(str, partners))}"

    def _free(self) -> None:
        self._swap.close()


class _Swap:
    """Sends a message to some learners while it receives one from each.

    gloo cannot say whether a message has come, only wait for it. So a thread does that.
    """

    def __init__(self, group: Group) -> None:
        self.partners: dict[int, Tensor] = {}
        self._group = cast("TorchGroup", group)  # a single learner has another, and never starts
        self._error: RuntimeError | None = None
        # Learners may publish for several optimizers in different orders
        self._tag = next(self._group.numbers) if group.size > 1 else 0
        self._waiter = _Waiter()

    def begin(self, message: Tensor, inboxes: dict[int, Tensor]) -> None:
        """Send `message` to all learners in `inboxes`, and receive theirs there."""
        self.partners = inboxes
        messages, works = self._group.messages, []
        try:
            for peer, inbox in inboxes.items():
                # Receiving comes first: gloo's word that it is ready would queue behind the weights sent over TCP
                works += [messages.recv([inbox], peer, self._tag), messages.send([message], peer, self._tag)]
        except RuntimeError as error:  # raised by `done`: a partner may end after the last step that needs it
            self._error = error
        self._waiter.wait_for(works)

    def has_ended(self) -> bool:
        """Return whether no message is on its way any more, because it has arrived or never will."""
        return self._waiter.idle.is_set()

    def done(self) -> bool:
        """Return whether all messages have come and gone. Raises RuntimeError if a partner has ended."""
        if not self.has_ended():
            return False
        if error := self._error or self._waiter.error:
            raise self._group.lost(error)
        return True

    def close(self) -> None:
        self._waiter.end()


class _Waiter:
    """A thread that waits for messages. idle: whether all have come; error: why they cannot."""

    def __init__(self) -> None:
        self.idle = threading.Event()
        self.idle.set()
        self.error: RuntimeError | None = None
        self._works: SimpleQueue[list[distributed.Work] | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="horovod_dpsgd-messages", daemon=True)
        self._thread.start()

    def wait_for(self, works: list[distributed.Work]) -> None:
        self.idle.clear()
        self._works.put(works)

    def end(self) -> None:
        self._works.put(None)
        self._thread.join()

    def _run(self) -> None:
        while (works := self._works.get()) is not None:
            try:
                for work in works:
                    work.wait()
            except RuntimeError as error:  # raised again in the learner's own thread
                self.error = error
            self.idle.set()
