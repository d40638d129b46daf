"""The exchange with the few partners of a topology between GPUs, by NCCL.

Only the weights go through NCCL. The learning rate still travels by gloo: reading it from the GPU would make the host
wait, and gloo notices at once when a partner has ended.
"""

from __future__ import annotations

from functools import partial
from typing import cast

import torch
from torch import Tensor

from horovod_dpsgd.gossip.peers import PeerExchange
from horovod_dpsgd.job.groups.nccl import NcclGroup
from horovod_dpsgd.job.groups.torch_distributed import TorchGroup
from horovod_dpsgd.topology import TOPOLOGIES


class NcclExchange(PeerExchange):
    """Needs a GPU for each learner. Holds one buffer for this learner's weights, and one for each partner's."""

    weights_by_gloo = False

    def _allocate(self) -> None:
        super()._allocate()
        peers = self._peers()
        self._gpus = NcclGroup.of(cast(TorchGroup, self.learners.group), self.parameters.device, len(peers))
        self._sent = torch.zeros(self.parameters.numel, dtype=self._dtype, device=self._gpus.device)
        self._gpu_inboxes: list[Tensor] = []
        # NCCL connects two GPUs at their first message, and blocks the host until both are there. PyTorch wants all
        # ranks in the first call of a group
        number = torch.zeros(1, device=self._gpus.device)
        self._swapped = self._gpus.all_reduce(number)
        self.learners.wait_until(self._swapped, "the start of the exchange")
        for peer in sorted(peers, key=lambda peer: (peer + self.learners.rank) % self.learners.size):
            self.learners.wait_until(self._gpus.swap(number, {peer: number.clone()}), "the start of the exchange")

    def _peers(self) -> set[int]:
        """Return the learners that can become partners. Each connection takes memory on the GPU."""
        graph, rank = self.topology.graph, self.learners.rank
        if graph.relabelled or type(graph) not in TOPOLOGIES.values():
            return set(range(graph.size)) - {rank}
        return {peer for step in range(graph.period) for peer in graph.partners(step, rank)}

    def finish_messages(self) -> None:
        self._gpus.close(self.learners.patient())
        super().finish_messages()

    def _buffer(self, step: int) -> Tensor:
        return self._sent

    def _start(self) -> None:
        super()._start()
        while len(self._gpu_inboxes) < len(self._received):
            self._gpu_inboxes.append(torch.empty_like(self._sent))
        self._arriving = dict(zip(self._received, self._gpu_inboxes, strict=False))
        self._swapped = self._gpus.swap(self._sent, self._arriving)

    def _weights_of(self, partner: int) -> Tensor:
        return self._arriving[partner]

    def _wait_for_messages(self) -> None:
        super()._wait_for_messages()
        self.learners.wait_for(self._swapped, partial(self._stalled, list(self._swap.partners)))

    def _free(self) -> None:
        super()._free()
        self._gpus.close(self.learners)
