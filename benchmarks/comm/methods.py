"""Methods of averaging a buffer of weights with other learners, for exchange.py. Each call averages once."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections import defaultdict
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import nn

from benchmarks.timing import measure, shared_options
from horovod_dpsgd import gossip, topology
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.parameters import FlatParameters

if TYPE_CHECKING:
    from mpi4py import MPI


class Buffers:
    """Private buffers [numel]. All methods share them, as they run one after the other."""

    def __init__(self, numel: int) -> None:
        self.own, self.other, self.mixed = (measure.random_like_weights(numel, seed) for seed in range(3))


class Method(ABC):
    """One method of averaging. Constructor and `close` are collective.

    polite: wait by polling with a back-off instead of by MPI's own wait.
    """

    name: str

    def __init__(self, learners: Learners, buffers: Buffers, polite: bool) -> None:
        self.learners = learners
        self.buffers = buffers
        self.polite = polite
        self.step = 0
        self.matching = topology.create("matching", learners.size, seed=1)

    @abstractmethod
    def __call__(self) -> None: ...

    def close(self) -> None:
        """Free the memory. Collective."""
        return None

    def partner(self) -> int | None:
        """Return this learner's partner in the next step; None if it has none."""
        partners = self.matching.partners(self.step, self.learners.rank)
        self.step += 1
        return partners[0] if partners else None

    def wait(self, request: MPI.Request) -> None:
        """Wait for a request, without spinning if `polite`.

        MPI's own wait is fastest, but it spins: with more learners than cores it slows down those it waits for.
        """
        if self.polite:
            self.learners.wait_until(request.Test, self.name)
        else:
            request.Wait()


class Floor(Method):
    """The lower bound of any exchange: read two buffers and write a third, all in private memory."""

    name = "floor: torch.lerp in private memory"

    def __call__(self) -> None:
        torch.lerp(self.buffers.own, self.buffers.other, 0.5, out=self.buffers.mixed)


class Gossip(Method):
    """This library's exchange, by default with one partner. It always polls with a back-off."""

    name = "gossip exchange"

    def __init__(
        self,
        learners: Learners,
        buffers: Buffers,
        polite: bool,
        topology_name: str = topology.Matching.name,
        compression: str = "none",
    ) -> None:
        super().__init__(learners, buffers, polite)
        self.name = shared_options.exchange_name(Gossip.name, topology_name, compression)
        self.topology = topology.create(topology_name, learners.size, seed=1, node_of=learners.node_of)
        self.compression = compression
        model = nn.Module()
        model.weights = nn.Parameter(buffers.own.clone())
        compressed = compression != "none"
        self.exchange = gossip.create(learners, FlatParameters(model), self.topology, compressed, ahead=True)
        self.seconds: defaultdict[str, list[float]] = defaultdict(list)  # by phase, one number per call

    def __call__(self) -> None:
        moments = [time.perf_counter()]
        self.exchange.publish()
        moments.append(time.perf_counter())
        self.exchange.mix()
        moments.append(time.perf_counter())
        self.step += 1
        for phase, seconds in zip(("publish", "mix"), np.diff(moments), strict=True):
            self.seconds[phase].append(float(seconds))

    def close(self) -> None:
        self.exchange.close()


class NaiveGet(Method):
    """MPI_Get of the partner's weights, average, copy back to publish. No waiting, so the weights read may be old."""

    name = "MPI Get, then average, then publish"

    def __init__(self, learners: Learners, buffers: Buffers, polite: bool) -> None:
        from mpi4py import MPI

        super().__init__(learners, buffers, polite)
        self.window = MPI.Win.Allocate(buffers.own.nbytes, 1, comm=learners.world)
        self.published = torch.frombuffer(self.window.tomemory(), dtype=torch.float32).copy_(buffers.own)
        self.shared, self.exclusive = MPI.LOCK_SHARED, MPI.LOCK_EXCLUSIVE

    def __call__(self) -> None:
        buffers, window, rank = self.buffers, self.window, self.learners.rank
        partner = self.partner()
        if partner is None:
            return
        window.Lock(partner, self.shared)
        self.wait(window.Rget(buffers.other.numpy(), partner))
        window.Unlock(partner)
        torch.lerp(buffers.own, buffers.other, 0.5, out=buffers.own)
        window.Lock(rank, self.exclusive)
        self.published.copy_(buffers.own)
        window.Unlock(rank)

    def close(self) -> None:
        self.learners.barrier("the end of the naive exchange")
        self.window.Free()


class SendReceive(Method):
    """Two-sided messages: both partners send and receive at the same time, then average."""

    name = "MPI Isend + Irecv, then average"

    def __call__(self) -> None:
        buffers, world = self.buffers, self.learners.world
        partner = self.partner()
        if partner is None:
            return
        sent = world.Isend(buffers.own.numpy(), partner)  # first, so that both directions move at the same time
        received = world.Irecv(buffers.other.numpy(), partner)
        self.wait(received)
        self.wait(sent)
        torch.lerp(buffers.own, buffers.other, 0.5, out=buffers.own)


class AllReduce(Method):
    """Average over all learners by MPI's non-blocking all-reduce, in place."""

    name = "MPI Iallreduce, then divide"

    def __call__(self) -> None:
        from mpi4py import MPI

        self.wait(self.learners.world.Iallreduce(MPI.IN_PLACE, self.buffers.own.numpy()))
        self.buffers.own.div_(self.learners.size)


class Horovod(Method):
    """Average over all learners by `hvd.allreduce_`, in place. Horovod must be initialized."""

    name = "Horovod all-reduce"

    def __call__(self) -> None:
        import horovod.torch as hvd

        hvd.allreduce_(self.buffers.own, op=hvd.Average, name=f"weights.{self.buffers.own.numel()}")


WITHOUT_HOROVOD: tuple[type[Method], ...] = (Floor, Gossip, NaiveGet, SendReceive, AllReduce)
WITH_HOROVOD: tuple[type[Method], ...] = (Floor, Horovod)


def bytes_needed(nbytes: int, compressed: bool = False) -> tuple[int, int]:
    """Return the bytes that all methods together need per learner: memory, and how much of it is shared memory."""
    shared = (2 + 1) * nbytes  # gossip's slots, the naive window
    private = (3 + 2 * compressed) * nbytes  # compressed weights are published copies of private ones
    temporary = 2 * nbytes  # the model before it moves into gossip's window, and a clone when it leaves the window
    return shared + private + temporary, shared
