"""The asynchronous exchange of an elastic job: two learners average at any time, without waiting for a step.

One sends its weights x_j. The other's network thread answers with x_k at once. Each then adds half of (received - sent)
to its own weights, which keeps their mean. If both begin at the same moment, each message is the other's answer.

So a slow learner's x_k follows the others while it computes, and only its gradient is old. In a simulation with speeds
1, 1, 1/2 and 1/5 this reached the loss of a fixed group. Averaging with the weights of the partner's last step did not,
even if they were weighted by their age (docs/stragglers.md).
"""

from __future__ import annotations

import torch
from torch import Tensor

from horovod_dpsgd.job.elastic.learners import ElasticLearners
from horovod_dpsgd.job.elastic.link import Message
from horovod_dpsgd.job.elastic.peer import Peer, Stage
from horovod_dpsgd.parameters import FlatParameters, difference

PAIR = "pair"  # the tag of the messages


class ElasticPairs:
    """Holds x_j in main memory: the weights that were published last, plus what averages have added since.

    The network's lock guards all of it.
    """

    def __init__(self, learners: ElasticLearners, parameters: FlatParameters) -> None:
        self.learners, self.parameters = learners, parameters
        self._network = learners.membership.network
        self._weights, self._added = (torch.zeros(parameters.numel, dtype=parameters.dtype, device="cpu") for _ in "wa")
        self._asked: tuple[Peer, Tensor] | None = None  # whose answer is awaited, and what was sent
        self.restart(0)
        self._network.handlers[PAIR] = self._receive

    def restart(self, step: int) -> None:
        """Forget the averages so far. None take place until the next `publish`."""
        with self._network.changed:
            self._added.zero_()
            self._is_published = self._has_news = False
            self._asked = self._asked and (self._asked[0], self._added[:0])

    @torch.no_grad()
    def settle(self) -> None:
        """Add the averages so far to the model's weights."""
        with self._network.changed:
            if not self._has_news:
                return
            self._weights += self._added
            added, self._added, self._has_news = self._added, torch.zeros_like(self._added), False
        # Without the lock: a copy to a GPU waits for the backward pass, and partners need their answers meanwhile
        torch._foreach_add_(self.parameters.parameters, self.parameters.views(added.to(self.parameters.device)))

    def publish(self, partner: int | None) -> None:
        """Give x_j the model's updates. Ask `partner` for an average, unless an earlier one is still on its way."""
        on_gpu = None if self._weights.device == self.parameters.device else self.parameters.gather().cpu()
        with self._network.changed:
            self._weights = self.parameters.gather(out=self._weights) if on_gpu is None else on_gpu
            self._is_published = False  # the check releases the lock if it has to ask other learners
            self._is_published = self.learners.membership.health.check([self._weights])
            peer = None if partner is None else self._network.training().get(partner)
            if peer and (self._asked is None or self._asked[0].is_lost):
                self._asked = peer, self._send(peer)

    def close(self) -> None:
        """Nothing ends: others may still ask, and get the last weights."""

    def _send(self, peer: Peer) -> Tensor:
        """Send x_j and return it. A learner whose weights may be outdated or broken sends none."""
        status = self._network.status
        is_fit = self._is_published and status.stage == Stage.TRAINING and not self._network.has_reunited
        sent = self._weights + self._added if is_fit else self._added[:0]
        peer.post(Message({"tag": [PAIR], "batches": status.batches}, sent.view(torch.uint8)))
        return sent

    def _receive(self, peer: Peer, message: Message) -> None:
        peer.status = peer.status._replace(batches=message.header["batches"])  # sooner than its next heartbeat
        if self._asked and self._asked[0] is peer:
            (_, sent), self._asked = self._asked, None
        else:
            sent = self._send(peer)
        if 0 < sent.nbytes == len(message.payload):
            self._added.add_(difference(message.payload.view(sent.dtype), sent), alpha=0.5)
            self._has_news = True
