"""The exchange of an elastic job: mix with those partners that are there.

The topology's matrices are those of all places. If nothing comes from place k, T[j,k] is added to T[j,j]. The matrix
stays symmetric and doubly stochastic among the living, so mixing keeps the mean of their weights.
"""

from __future__ import annotations

import torch
from torch import Tensor

from horovod_dpsgd.gossip.partners import PartnerExchange
from horovod_dpsgd.job.elastic.learners import ElasticLearners
from horovod_dpsgd.job.elastic.swap import WEIGHTS, Swap

RATE_BYTES = 8  # a message begins with the sender's learning rate, for the observer


class ElasticExchange(PartnerExchange):
    """The exchange with partners that may be absent, or die in it. Weights on a GPU go through main memory."""

    learners: ElasticLearners

    def _allocate(self) -> None:
        self._offset = RATE_BYTES // self._dtype.itemsize
        self._message = torch.zeros(self._offset + self.parameters.numel, dtype=self._dtype, device="cpu")
        self._network = self.learners.membership.network
        self._swap: Swap | None = None
        self._received: dict[int, Tensor] = {}

    def _buffer(self, step: int) -> Tensor:
        return self._message[self._offset :]

    def _rate(self, message: Tensor) -> Tensor:
        return message[: self._offset].view(torch.float64)

    def _start(self) -> None:
        self._row = dict(self.topology.row(self._due, self.learners.rank))
        if self.observer is not None:
            self._rate(self._message).fill_(self.observer.rate)
        partners = self._row if self.learners.membership.health.check([self._buffer(self._due)]) else {}
        self._swap = Swap(self._network, WEIGHTS, [self._due], self._message, partners)

    def settle(self) -> None:
        if self._swap:
            self._received, self._swap = self._swap.wait(), None

    def _wait_for_others(self) -> None:
        self.settle()
        device = self.parameters.device
        self._partner_weights = {k: message[self._offset :].to(device) for k, message in self._received.items()}
        if self.observer is not None and self.learners.rank == 0:
            for k, partner_weights in self._partner_weights.items():
                self.observer.weights(self._own, k, partner_weights)
                self.observer.rates(k, self._rate(self._received[k]).item())
        self._row[self.learners.rank] = sum(share for k, share in self._row.items() if k not in self._received)

    def _end(self) -> None:
        with self._network.changed:
            self._network.spare.extend(weights.view(torch.uint8) for weights in self._received.values())
        self._received = {}
