"""DPSGD among the learners that live.

The topology's matrices are those of all places. If nothing comes from place k, T[j,k] is added to T[j,j]. The matrix
stays symmetric and doubly stochastic among the living, so mixing keeps the mean of their weights.
"""

from __future__ import annotations

import torch
from torch import Tensor

from horovod_dpsgd.algorithms.dpsgd import DPSGD
from horovod_dpsgd.gossip import Exchange, PartnerExchange
from horovod_dpsgd.gossip.choice import check_fit
from horovod_dpsgd.job.elastic.learners import ElasticLearners, connect
from horovod_dpsgd.job.elastic.swap import WEIGHTS, Swap
from horovod_dpsgd.parameters import FlatParameters


class ElasticExchange(PartnerExchange):
    """The exchange with partners that may be absent, or die in it. Weights on a GPU go through main memory."""

    learners: ElasticLearners

    def _allocate(self) -> None:
        self._message = torch.zeros(self.parameters.numel, dtype=self._dtype, device="cpu")
        self._network = self.learners.membership.network
        self._swap: Swap | None = None
        self._received: dict[int, Tensor] = {}

    def _buffer(self, step: int) -> Tensor:
        return self._message

    def _start(self) -> None:
        self._row = dict(self.topology.row(self._due, self.learners.rank))
        self._swap = Swap(self._network, WEIGHTS, [self._due], self._message, self._row)

    def settle(self) -> None:
        if self._swap:
            self._received, self._swap = self._swap.wait(), None

    def _wait_for_others(self) -> None:
        self.settle()
        self._partner_weights = {k: weights.to(self.parameters.device) for k, weights in self._received.items()}
        self._row[self.learners.rank] = sum(share for k, share in self._row.items() if k not in self._received)

    def _end(self) -> None:
        with self._network.changed:
            self._network.spare.extend(weights.view(torch.uint8) for weights in self._received.values())
        self._received = {}


class ElasticDPSGD(DPSGD):
    def count_learners(self) -> int:
        return 1 + len(connect().membership.network.training())

    def _exchange_of(self, parameters: FlatParameters, ahead: bool = False, delay: int = 0) -> Exchange:
        check_fit(self.topology, self.settings.compressed, delay)
        return ElasticExchange(connect(), parameters, self.topology, self.settings.compressed, ahead, delay)
