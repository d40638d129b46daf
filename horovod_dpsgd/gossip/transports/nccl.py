"""The exchange with the few partners of a topology between GPUs, by NCCL.

Only the weights go through NCCL. The learning rate still travels by gloo: reading it from the GPU would make the host
wait, and gloo notices at once when a partner has ended.

The library does not set NCCL_LAUNCH_ORDER_IMPLICIT, because it applies to the whole process, and before CUDA 12.3 it
keeps operations from overlapping.
"""

from typing import cast

import torch
from torch import Tensor

from horovod_dpsgd.gossip.codecs.codec import HEADER_BYTES
from horovod_dpsgd.gossip.transports.engine import ProgressEngine
from horovod_dpsgd.gossip.transports.partners import PartnerExchange
from horovod_dpsgd.job.groups.nccl import NcclGroup
from horovod_dpsgd.job.groups.torch_distributed import TorchGroup
from horovod_dpsgd.topology import TOPOLOGIES


class NcclExchange(PartnerExchange):
    """Needs a GPU for each learner. Holds one buffer for this learner's weights, and one for each partner's."""

    route = "NCCL"
    _engine: ProgressEngine

    def _allocate(self) -> None:
        self._engine = ProgressEngine(self.learners)
        self._rate = torch.zeros(HEADER_BYTES, dtype=torch.uint8, device="cpu")
        peers = self._peers()
        group = cast(TorchGroup, self.learners.group)
        self.gpus = NcclGroup(group, group.new_store(0), self.parameters.device, len(peers))
        self._sent = torch.zeros(self.codec.numel, dtype=self.codec.dtype, device=self.gpus.device)
        self._inboxes: list[Tensor] = []
        # NCCL connects two GPUs at their first message, and blocks the host until both are ready. PyTorch wants all
        # ranks in the first call of a group
        number = torch.zeros(1, device=self.gpus.device)
        self.learners.wait_until(self.gpus.all_reduce(number), "the start of the exchange")
        for peer in sorted(peers, key=lambda peer: (peer + self.learners.rank) % self.learners.size):
            self.learners.wait_until(self.gpus.swap(number, {peer: number.clone()}), "the start of the exchange")

    @property
    def messages(self) -> None:
        """None: the engine carries only the learning rate."""
        return None

    def _peers(self) -> set[int]:
        """Return the learners that can become partners. Each connection takes memory on the GPU."""
        graph = self.topology.graph
        rank = self.learners.rank
        if graph.relabelled or type(graph) not in TOPOLOGIES.values():
            return set(range(graph.size)) - {rank}
        return {peer for step in range(graph.period) for peer in graph.partners(step, rank)}

    def finish_messages(self) -> None:
        self.gpus.close(self.learners.without_timeout())
        super().finish_messages()

    def _buffer(self, step: int) -> Tensor:
        return self._sent

    def _start(self) -> None:
        self._row = self.topology.row(self._due, self.learners.rank)
        partners = sorted(self._row.keys() - {self.learners.rank})
        while len(self._inboxes) < len(partners):
            self._inboxes.append(torch.empty_like(self._sent))
        self._write_rate(self._rate)
        self._rates = {k: torch.empty_like(self._rate) for k in partners}
        self._partner_weights = dict(zip(partners, self._inboxes, strict=False))
        rates = self._engine.swap(self._rate, self._rates, self._due)
        weights = self.gpus.swap(self._sent, self._partner_weights)
        self._transfers = dict.fromkeys((rates.done, weights), lambda: self._nothing_from(partners))

    def _wait_for_others(self) -> None:
        self._finish_transfers()
        self._observe(self._rates)

    def _free(self) -> None:
        self.gpus.close(self.learners)
