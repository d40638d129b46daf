"""The exchange of all learners' weights by an all-reduce that runs during forward and backward.

Used for the topology `complete` on three or more nodes or unequal ones, and under torch.distributed.
"""

from contextlib import suppress

import torch
from torch import Tensor

from horovod_dpsgd.gossip.blocks import Block
from horovod_dpsgd.gossip.exchange import Exchange, as_types_of, mix_into
from horovod_dpsgd.gossip.rounding import group_threshold
from horovod_dpsgd.gossip.transports.engine import ProgressEngine
from horovod_dpsgd.gossip.transports.messages import Job, completion
from horovod_dpsgd.job.groups import Done
from horovod_dpsgd.job.groups.nccl import NcclGroup, duplicate_for
from horovod_dpsgd.pytorch.tensors import difference


class AllReduceExchange(Exchange):
    """Sums copies of all learners' weights: in host memory under MPI, and between GPUs by NCCL."""

    route = "all-reduce"

    def _allocate(self) -> None:
        dtype = torch.promote_types(self.parameters.dtype, torch.float32)  # MPI cannot add 16-bit floats
        # A group of its own: learners may start this and other collective calls in another order
        self._group = duplicate_for(self.learners.group, self.parameters.device)
        is_pinned = self.parameters.device.type == "cuda" and self._group.uses_mpi
        self._sent = torch.zeros(self.parameters.numel, dtype=dtype, device=self._group.device, pin_memory=is_pinned)
        self._sum = torch.zeros_like(self._sent, pin_memory=is_pinned)
        if self._group.uses_mpi:
            self._engine = ProgressEngine(self.learners)

    def finish_messages(self) -> None:
        if isinstance(self._group, NcclGroup):
            self._group.close(self.learners.without_timeout())
            return
        with suppress(RuntimeError):  # a learner has ended before this one, so nobody needs the sum
            self._finish_transfers()
        super().finish_messages()

    def bytes_sent(self, step: int, between_nodes: bool = False) -> int:
        """Return the bytes of a ring all-reduce of the weights."""
        nbytes = self._sent.nbytes if self.is_due(step) else 0
        return self.learners.ring_all_reduce_bytes(nbytes, between_nodes)

    def _buffer(self, step: int) -> Tensor:
        return self._sent  # the last sum is complete, or this step would not have begun

    def _free(self) -> None:
        self._group.free()

    def _start(self) -> None:
        self._transfers = {self._reduce(): lambda: f"{self._here()}: the all-reduce of the weights"}

    def _reduce(self) -> Done:
        done = self._group.all_reduce(self._sum, self._sent)
        return self._engine.submit(completion(done)).done if self._engine else done

    def _wait_for_others(self) -> None:
        self._finish_transfers()
        self._total = self._sum.to(self.parameters.device)

    def _arrived(self) -> list[tuple[Tensor, Tensor]]:
        return [(self._own, self._total)]

    def _mix_copies(self) -> None:
        if self._rounding.is_needed:
            threshold = group_threshold(self.learners.rank, self.learners.size, self._number(self.step))
            self._rounded_mean(self._total.div_(self.learners.size), threshold)
        super()._mix_copies()

    def _terms(self) -> list[tuple[Tensor, float]]:
        if self._rounding.is_needed:
            return [(self._total, 1.0), (self._own, 0.0)]
        strength = self.topology.strength(self.step)
        return [(self._total.div_(self.learners.size), strength), (self._own, 1 - strength)]

    def _mix_published(self, block: Block, published: list[Tensor]) -> None:
        strength = self.topology.strength(self.step)
        total = as_types_of(block.weights, block.of(self._total))
        shares = [1.0, 0.0] if self._rounding.is_needed else [strength / self.learners.size, 1 - strength]
        mix_into(block.weights, [total, published], shares)


class CompressedAllReduceExchange(AllReduceExchange):
    """The same with messages in bfloat16, through host memory.

    A sum that is rounded to bfloat16 would lose small updates. So each learner collects one slice of all weights,
    averages it in float32, and sends each of the others its distance from that mean. Only this distance is rounded.
    """

    _engine: ProgressEngine

    def _allocate(self) -> None:
        self._group, size, numel = self.learners.group.duplicate(), self.learners.size, self.parameters.numel
        self._slices = torch.zeros(size, -(-numel // size), dtype=self.codec.dtype, device="cpu")
        self._sent = self._slices.view(-1)[:numel]
        self._sum = torch.zeros_like(self._sent, dtype=torch.promote_types(self.parameters.dtype, torch.float32))
        self._engine = ProgressEngine(self.learners)  # gloo needs one too, to start the second round

    def _reduce(self) -> Done:
        came = torch.empty_like(self._slices)
        return self._engine.submit(self._second_round(came, self._group.all_to_all(came, self._slices))).done

    def _second_round(self, came: Tensor, have_come: Done) -> Job:
        yield from completion(have_come)
        distances = difference(came.mean(0, dtype=self._sum.dtype), came).to(self.codec.dtype)
        yield from completion(self._group.all_to_all(came, distances))
        self._sum.copy_(self._sent).add_(came.view(-1)[: len(self._sent)]).mul_(self.learners.size)
