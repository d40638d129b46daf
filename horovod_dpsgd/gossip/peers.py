"""The exchange with the few partners of a topology by torch.distributed: gloo's messages on CPUs, NCCL's between GPUs.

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

    def _allocate(self) -> None:
        learners, parameters = self.learners, self.parameters
        # gloo tells these messages from collective operations. NCCL does not, and needs a group of its own
        on_cpu = parameters.device.type == "cpu"
        self._group = learners.group if on_cpu else learners.group.duplicate(parameters.device)
        self._dtype = torch.bfloat16 if self.compressed else parameters.dtype
        self._size = parameters.numel + RATE_BYTES // self._dtype.itemsize
        self._message = self._new_message()
        self._inboxes: list[Tensor] = []
        self._swap = _Swap(self._group)
        if learners.size > 1:
            self._meet_everyone()

    def _new_message(self) -> Tensor:
        return torch.zeros(self._size, dtype=self._dtype, device=self._group.device)

    def _meet_everyone(self) -> None:
        """Exchange one number with every other learner.

        NCCL makes its connections at first use, which blocks the host, and its first messages need all learners.
        """
        rank, size = self.learners.rank, self.learners.size
        number = torch.zeros(1, device=self._group.device)
        self.learners.wait_until(self._group.all_reduce(number), "the start of the exchange")
        for turn in range(size):
            other = (turn - rank) % size
            if other != rank:
                self._swap.begin(number, {other: number.clone()})
                self.learners.wait_until(self._swap.done, "the start of the exchange")

    def settle(self) -> None:
        self.publish()  # or partners would wait for this step's messages
        self._wait_for_messages()

    def finish_messages(self) -> None:
        # If gloo returns to a thread while Python ends, the process aborts
        self.learners.wait_for(self._swap.has_ended, partial(self._stalled, list(self._swap.partners)))
        self._swap.close()

    def _buffer(self, step: int) -> Tensor:
        return self._message[: self.parameters.numel]  # partners have the last step's, or it would not have ended

    def _copy_out(self) -> Tensor:
        if self._group.device == self.parameters.device:
            return super()._copy_out()
        weights = self.parameters.gather().to(self._dtype)
        self._buffer(self._due).copy_(weights)
        return weights

    def _start(self) -> None:
        self._row = self.topology.row(self._due, self.learners.rank)
        partners = sorted(k for k in self._row if k != self.learners.rank)
        while len(self._inboxes) < len(partners):
            self._inboxes.append(self._new_message())
        if self.observer is not None:
            self._rate(self._message).fill_(self.observer.rate)
        self._received = dict(zip(partners, self._inboxes, strict=False))
        self._swap.begin(self._message, self._received)

    def _rate(self, message: Tensor) -> Tensor:
        return message[self.parameters.numel :].view(torch.float64)[:1]

    def _wait_for_others(self) -> None:
        self._wait_for_messages()
        device, numel = self.parameters.device, self.parameters.numel
        self._partner_weights = {k: message[:numel].to(device) for k, message in self._received.items()}
        if self.observer is not None and self.learners.rank == 0:
            for k, partner_weights in self._partner_weights.items():
                self.observer.weights(self._own, k, partner_weights)
                self.observer.rates(k, self._rate(self._received[k]).item())

    def _wait_for_messages(self) -> None:
        self.learners.wait_for(self._swap.done, partial(self._stalled, list(self._swap.partners)))

    def _stalled(self, partners: list[int]) -> str:
        return f"{self._here()}: nothing new from learner {' or '.join(map(str, partners))}"

    def _free(self) -> None:
        self._swap.close()
        if self._group is not self.learners.group:
            self._group.free()


class _Swap:
    """Sends a message to some learners while it receives one from each.

    gloo cannot say whether a message has come, only wait for it. So a thread does that.
    """

    def __init__(self, group: Group) -> None:
        self.partners: dict[int, Tensor] = {}
        self._group = cast("TorchGroup", group)  # a single learner has another, and never starts
        self._works: list[distributed.Work] = []
        self._error: RuntimeError | None = None
        # Learners may publish for several optimizers in different orders
        self._tag = next(self._group.numbers) if group.size > 1 else 0
        self._waiter = _Waiter() if group.device.type == "cpu" else None

    def begin(self, message: Tensor, inboxes: dict[int, Tensor]) -> None:
        """Send `message` to all learners in `inboxes`, and receive theirs there."""
        self.partners = inboxes
        messages, works = self._group.messages, []
        try:
            for peer, inbox in inboxes.items():
                # Receiving comes first: gloo's word that it is ready would queue behind the weights sent over TCP
                operations = [(messages.recv, inbox), (messages.send, message)]
                if not self._waiter and peer > self._group.rank:
                    operations.reverse()  # NCCL does those of a pair one after the other
                works += [operation([tensor], peer, self._tag) for operation, tensor in operations]
        except RuntimeError as error:  # raised by `done`: a partner may end after the last step that needs it
            self._error = error
        if self._waiter:
            self._waiter.wait_for(works)
        else:
            self._works = works

    def has_ended(self) -> bool:
        """Return whether no message is on its way any more, because it has arrived or never will."""
        return self._waiter.idle.is_set() if self._waiter else all(work.is_completed() for work in self._works)

    def done(self) -> bool:
        """Return whether all messages have come and gone. Raises RuntimeError if a partner has ended."""
        if not self.has_ended():
            return False
        if error := self._error or (self._waiter.error if self._waiter else None):
            raise self._group.lost(error)
        while self._works:
            self._works.pop().wait()  # what the GPU computes from now on uses the messages
        return True

    def close(self) -> None:
        if self._waiter:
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
