"""Hierarchical exchanges in which an all-reduce computes each node's mean: by NCCL, or in host memory.

Each learner then swaps its parts of that mean with the partner node (see `crossing`), and broadcasts the result to the
other learners of its node.
"""

import torch
from torch import Tensor

from horovod_dpsgd.gossip.transports.crossing import views_like
from horovod_dpsgd.gossip.transports.engine import ProgressEngine
from horovod_dpsgd.gossip.transports.hierarchical import HierarchicalExchange
from horovod_dpsgd.gossip.transports.messages import Job, completion
from horovod_dpsgd.job.groups.nccl import NcclGroup, duplicate_for
from horovod_dpsgd.job.groups.torch_distributed import can_use_nccl
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.process_group import connect_gpus


class NoNccl(Exception):
    """NCCL cannot connect the GPUs of some node. It is raised on all learners."""


class _AllReducedMean(HierarchicalExchange):
    """A hierarchical exchange in which every learner holds the whole mean."""

    def _allocate_buffers(self, device: torch.device) -> None:
        self._sent = torch.zeros(self.parameters.numel, dtype=self.parameters.dtype, device=device)
        self._mean = torch.zeros_like(self._sent, dtype=self._mean_dtype)

    def _free(self) -> None:
        self._crossing.free()
        del self._sent, self._mean  # a closed exchange may live on

    def _buffer(self, step: int) -> Tensor:
        return self._sent  # the last mean is complete, or this step would not have begun

    def _prepare_sum(self) -> None:
        """Write this learner's term of the node's mean to the buffer of the all-reduce."""
        self._mean.copy_(self._sent).div_(self.learners.local_size)

    def _stalled(self) -> str:
        partners = self._crossing.parts(self._number(self._due), self.learners.rank)
        neighbors = [k for k in self.learners.local_ranks if k != self.learners.rank]
        return self._nothing_from([*neighbors, *partners])

    def _arrived(self) -> list[tuple[Tensor, Tensor]]:
        return [(self._own, self._mean)]

    def _mean_between(self, start: int, stop: int) -> Tensor:
        return self._mean[start:stop]

    def _mean_on_device(self) -> Tensor:
        return self._mean.to(self.parameters.device)


class NodeAllReduceExchange(_AllReducedMean):
    """The hierarchical exchange for nodes without enough shared memory. The progress engine does all of it."""

    _engine: ProgressEngine

    def _allocate(self) -> None:
        # A group of its own: learners may start this and other collective calls in another order
        self._group = self.learners.on_node().group.duplicate()
        self._allocate_buffers(torch.device("cpu"))
        self._connect_nodes()
        if self._crossing.engine:
            self.route = f"all-reduce and {self._engine.messages.name}"
        else:
            self.route = "all-reduce"
            self._engine = ProgressEngine(self.learners)

    def _free(self) -> None:
        super()._free()
        self._group.free()

    def _start(self) -> None:
        job = self._average(self._due, self._number(self._due))
        self._transfers = {self._engine.submit(job).done: self._stalled}

    def _average(self, step: int, exchange: int) -> Job:
        self._prepare_sum()
        yield from completion(self._group.all_reduce(self._mean))
        yield from self._crossing.average_(self._mean, 0, step, exchange)
        for root, part in self._crossing.parts_of_node(exchange):
            yield from completion(self._group.broadcast(self._mean[part], root))

    def _wait_for_others(self) -> None:
        self._finish_transfers()


class NcclNodeExchange(_AllReducedMean):
    """The hierarchical exchange for a GPU on each learner. Only the weights that cross pass through host memory.

    The work runs on a stream of its own, beside forward and backward. Only the learner's main thread launches it,
    because NCCL needs the same order of calls on all ranks.

    Raises:
        NoNccl: If a learner has no GPU of its own, or NCCL cannot connect them.
    """

    def _allocate(self) -> None:
        device = self.parameters.device
        self._group = _connect_gpus_of_node(self.learners, device)
        self._node = self.learners.on_node()
        self._allocate_buffers(device)
        self._connect_nodes(is_pinned=True)
        self._outbox = torch.zeros(self._crossing.capacity, dtype=self._sent.dtype, device="cpu", pin_memory=True)
        self._stream = torch.cuda.Stream(device)
        self._copied_out = torch.cuda.Event()
        self.route = f"NCCL and {self._engine.messages.name}" if self._engine else "NCCL"

    def finish_messages(self) -> None:
        self._group.close(self._node.without_timeout())
        super().finish_messages()

    def _free(self) -> None:
        self._group.close(self._node)
        self._stream.synchronize()  # before the buffers' memory is used again
        super()._free()
        del self._outbox

    def _copy_out(self, message: Tensor | None) -> Tensor:
        # An exchange that was settled, and never mixed, may still read the buffer
        torch.cuda.current_stream(self.parameters.device).wait_stream(self._stream)
        return super()._copy_out(message)

    def _start(self) -> None:
        parts = self._crossing.parts(self._number(self._due), self.learners.rank)
        means = {partner: self._mean[part] for partner, part in parts.items()}
        outgoing = views_like(means, self._outbox)

        self._stream.wait_stream(torch.cuda.current_stream(self.parameters.device))
        with torch.cuda.stream(self._stream):
            self._prepare_sum()
            self._transfers = {self._group.all_reduce(self._mean): self._stalled}
            self._group.wait_on_stream()
            for partner, mean in means.items():
                outgoing[partner].copy_(mean.to(self._outbox.dtype), non_blocking=True)
            self._copied_out.record()

        if self._engine:
            swap = self._engine.submit(self._swap(outgoing, self._due))
            self._transfers[swap.done] = self._stalled
        self._has_broadcast = False

    def _swap(self, outgoing: dict[int, Tensor], step: int) -> Job:
        yield from completion(self._copied_out.query)
        yield from self._crossing.swap(outgoing, step)

    def _wait_for_others(self) -> None:
        self._finish_transfers()
        if not self._has_broadcast:  # a wait may be interrupted and repeated
            self._has_broadcast = True
            with torch.cuda.stream(self._stream):
                self._mix_and_broadcast(self._number(self.step))
            self._finish_transfers()
        torch.cuda.current_stream(self.parameters.device).wait_stream(self._stream)

    def _mix_and_broadcast(self, exchange: int) -> None:
        """Mix what this learner has received into the mean, and start to give it to the others of this node."""
        parts = self._crossing.parts(exchange, self.learners.rank)
        for partner, other_mean in self._crossing.received.items():
            on_device = other_mean.to(self.parameters.device, non_blocking=True)
            self._crossing.mix_(self._mean[parts[partner]], on_device, exchange)
        for root, part in self._crossing.parts_of_node(exchange):
            self._transfers[self._group.broadcast(self._mean[part], root)] = self._stalled


def _connect_gpus_of_node(learners: Learners, device: torch.device) -> NcclGroup:
    """Return a new NCCL group of this node's learners. Collective, for all learners. Raises NoNccl on all of them."""
    if not can_use_nccl(learners.group, device if device.type == "cuda" else None):
        raise NoNccl
    node = learners.on_node()
    group = connect_gpus(node, device) if node.group.uses_mpi else duplicate_for(node.group, device)
    is_connected = learners.gather(isinstance(group, NcclGroup), "the start of the exchange")
    if isinstance(group, NcclGroup):
        if all(is_connected):
            return group
        group.close(node)
    raise NoNccl
