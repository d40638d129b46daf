"""Methods of averaging a buffer of weights with other learners, for exchange.py."""

from __future__ import annotations

from itertools import count
from typing import TYPE_CHECKING

import torch
from torch import nn

from benchmarks.measurements.harness import measure
from horovod_dpsgd import gossip, topology
from horovod_dpsgd.gossip.codecs.codec import Codec
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.mixing import Compression
from horovod_dpsgd.parameters import FlatParameters

if TYPE_CHECKING:
    from mpi4py import MPI

FLOOR = "floor: torch.lerp in private memory"
GOSSIP = "gossip exchange"
HOROVOD = "Horovod all-reduce"
GET = "MPI Get, then average, then publish"
SEND = "MPI Isend + Irecv, then average"
MPI_ALL_REDUCE = "MPI Iallreduce, then divide"


def make_exchange(learners: Learners, weights: torch.Tensor, graph: str, compression: Compression) -> gossip.Exchange:
    """Return this library's exchange, which always polls with a back-off. Its `mix` publishes first. Collective."""
    parameters = FlatParameters(nn.ParameterList([weights.clone()]))
    made = topology.create(graph, learners.size, seed=1, node_of=learners.node_of)
    codec: bool | Codec = compression != "none"
    if isinstance(made, topology.Hierarchical) and not isinstance(compression, str):
        made = made.compressed(compression)
        codec = False
    elif not isinstance(compression, str):
        codec = gossip.codec_class(made)(parameters, compression, made, groups=[0])
    return gossip.create(learners, parameters, made, codec, publishes_early=True)


class OtherMethods:
    """Other methods, each of which averages `own` [numel] once. Constructor and `close` are collective.

    Attributes:
        back_off: Whether they wait by polling with a back-off. MPI's own wait is fastest, but it spins: with more
            learners than cores it slows down those it waits for.
    """

    def __init__(self, learners: Learners, numel: int) -> None:
        from mpi4py import MPI

        self.learners = learners
        self.world = learners.world
        self.back_off = measure.crowded(learners)
        self.own, self.other, self.mixed = (torch.randn(numel) for _ in range(3))  # every page has been touched
        matching = topology.create("matching", learners.size, seed=1)
        self._partners = (matching.partners(step, learners.rank) for step in count())  # one, or none
        self._window = MPI.Win.Allocate(self.own.nbytes, 1, comm=self.world)
        self._published = torch.frombuffer(self._window.tomemory(), dtype=torch.float32).copy_(self.own)
        self._shared = MPI.LOCK_SHARED
        self._in_place = MPI.IN_PLACE

    def floor(self) -> None:
        """The lower bound of any exchange: read two buffers and write a third, all in private memory."""
        torch.lerp(self.own, self.other, 0.5, out=self.mixed)

    def get(self) -> None:
        """MPI_Get of the partner's weights, average, copy back to publish. Unsynchronized, so they may be stale."""
        for partner in next(self._partners):
            self._window.Lock(partner, self._shared)
            self._wait(self._window.Rget(self.other.numpy(), partner))
            self._window.Unlock(partner)
            self.own.lerp_(self.other, 0.5)
            self._window.Lock(self.learners.rank)
            self._published.copy_(self.own)
            self._window.Unlock(self.learners.rank)

    def send(self) -> None:
        """Two-sided messages: both partners send and receive at the same time, then average."""
        for partner in next(self._partners):
            sent = self.world.Isend(self.own.numpy(), partner)  # first, so that both directions move at the same time
            self._wait(self.world.Irecv(self.other.numpy(), partner))
            self._wait(sent)
            self.own.lerp_(self.other, 0.5)

    def all_reduce(self) -> None:
        self._wait(self.world.Iallreduce(self._in_place, self.own.numpy()))
        self.own.div_(self.learners.size)

    def horovod(self) -> None:
        """Horovod must be initialized."""
        import horovod.torch as hvd

        hvd.allreduce_(self.own, op=hvd.Average, name=f"weights.{self.own.numel()}")

    def close(self) -> None:
        self.learners.barrier("the end of the naive exchange")
        self._window.Free()

    def _wait(self, request: MPI.Request) -> None:
        if self.back_off:
            self.learners.wait_until(request.Test, "an average by MPI")
        else:
            request.Wait()
