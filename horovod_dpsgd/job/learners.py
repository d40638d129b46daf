"""Provide the collective calls of a job's ranks, and let them wait for each other."""

from __future__ import annotations

import time
import zlib
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, cast

import torch

from horovod_dpsgd.errors import MachineError, UserError
from horovod_dpsgd.job import coded_mean
from horovod_dpsgd.job.groups import Done, Group, Mailbox
from horovod_dpsgd.job.groups.group import packed, unpacked
from horovod_dpsgd.job.placement import Placement, are_hosts_equal
from horovod_dpsgd.job.waiting import CallError, PeerLost, wait_until
from horovod_dpsgd.job.whereabouts import SAME_CALLS, Whereabouts
from horovod_dpsgd.pytorch import timeline

if TYPE_CHECKING:
    from mpi4py import MPI

    from horovod_dpsgd.job.groups.mpi import MPIGroup


STALL_TIMEOUT = 300.0  # seconds
SHORT_WAIT = 0.01  # seconds before `while_waiting` is first called: it would prolong the brief wait of most steps
MIN_RELAYED_BYTES = 2**14  # a smaller broadcast saves too little to make the subgroups that `_relay` needs
SAME_CALL = {"join()": "step()"}  # a learner without batches does in `join` what the others do in `step`

_subgroups: dict[tuple[Group, str], Learners] = {}  # by the whole group and a name: connecting them takes time


@dataclass(frozen=True)
class Learners(Placement):
    """The ranks of a job, as `init()` returns them, with collective calls for metrics and other small values.

    Despite the class's name, `rank`, `size` and the collective calls count ranks (processes). Each rank is one
    learner, unless `ranks_per_learner` or `mesh` groups several ranks into one.

    Attributes:
        group: Their connection. Its messages cannot be confused with Horovod's or the user's.
        whereabouts: Tells the others which call this rank waits in, for stall messages.
        stall_timeout: Seconds after which waiting for another rank raises StallError (0: never).
        while_waiting: Called repeatedly while this rank waits for others for longer than SHORT_WAIT.
    """

    group: Group
    whereabouts: Whereabouts
    stall_timeout: float = STALL_TIMEOUT
    while_waiting: Callable[[], None] | None = None

    @property
    def world(self) -> MPI.Intracomm:
        """MPI's communicator of all ranks, for what only MPI can do. Raises MachineError where MPI is not used."""
        self.check_mpi("this")
        return cast("MPIGroup", self.group).world

    @property
    def node(self) -> MPI.Intracomm:
        """MPI's communicator of the ranks that share memory with this one. Raises MachineError like `world`."""
        self.check_mpi("this")
        return cast("MPIGroup", self.group).local

    def check_mpi(self, what: str) -> None:
        """Raise MachineError, which says that `what` needs MPI, if another library connects the ranks."""
        if not self.group.uses_mpi:
            raise MachineError(f"{what} needs MPI, and these ranks are connected by {self.group.name}: use mpirun")

    @property
    def fixed_group(self) -> Learners:
        """The ranks that cannot leave, for calls that need an answer from each. If elastic: this learner's."""
        return self

    def among(self, ranks: Sequence[int]) -> Learners:
        """Return this rank and some others as a group, in this order. Collective: each names its own group."""
        group = describe(self.group.among(ranks), self.stall_timeout)
        group.whereabouts.of_job = self.whereabouts
        group.whereabouts.job_ranks = [self.whereabouts.job_ranks[rank] for rank in ranks]
        return group

    def on_node(self) -> Learners:
        """Return the ranks of this node as a group. The first call is collective."""
        return self._subgroup("on this node", self.local_ranks)

    def across_nodes(self) -> Learners:
        """Return the ranks that have this local rank, one on each node, as a group. The first call is collective."""
        ranks = [rank for rank in range(self.size) if self.local_rank_of(rank) == self.local_rank]
        return self._subgroup("across nodes", ranks)

    def _subgroup(self, name: str, ranks: Sequence[int]) -> Learners:
        if (self.group, name) not in _subgroups:
            _subgroups[self.group, name] = self.among(ranks)
        return replace(_subgroups[self.group, name], stall_timeout=self.stall_timeout)

    def counterparts(self, ranks: Sequence[int]) -> Learners:
        """Like `among`, for the ranks that have the same part of the model, one in each learner."""
        return self.among(ranks)

    def training(self) -> Sequence[int]:
        """Return the ranks that are training, in order. In an elastic job: the places."""
        return range(self.size)

    def count_batch(self, step: int) -> int:
        """Return the step of an asynchronous learner after a batch that it began at `step`."""
        return step + 1

    def gather_local(self, thing: Any) -> list[Any]:
        """Return the `thing` of each rank of this elastic learner. Collective among these ranks.

        In a fixed group it returns only this rank's own, and does not communicate.
        """
        return [thing]

    def mailbox(self, tag: str, fields: dict[str, Any]) -> Mailbox:
        """Return a new mailbox for dictionaries. Collective.

        Args:
            fields: Their keys and types, for untrusted links.
        """
        return self.group.mailbox()

    def with_timeout(self, stall_timeout: float) -> Learners:
        """Return the same ranks with this stall timeout. From now on it is also the limit for a frozen rank."""
        pulse = self.whereabouts.of_job.pulse
        if pulse:
            pulse.timeout = stall_timeout
        return replace(self, stall_timeout=stall_timeout)

    def without_timeout(self) -> Learners:
        """Return the same ranks without a stall timeout, for work of any duration, such as reading files.

        A rank that fails or freezes still ends the job (see `pulse`).
        """
        return replace(self, stall_timeout=0)

    # Waiting for others

    def inside(self, call: str) -> AbstractContextManager[None]:
        """Inside the block, stall messages say that this rank is in `call`, for instance "step()".

        Of nested blocks the outermost counts.
        """
        return self.whereabouts.inside(call)

    @timeline.section("waiting_for_partners")
    def wait_for(self, done: Callable[[], bool], describe: Callable[[], str]) -> None:
        """Poll `done`, without spinning, until other ranks make it true. It is not called again after that.

        After 10 s, 20 s, 40 s, ... a warning says which call each rank is in, followed by `describe()`: one line
        that names the rank waited for. Raises StallError with the same text after `stall_timeout` seconds.
        """
        while_waiting = self.while_waiting
        start = time.perf_counter()

        def poll() -> bool:
            if done():
                return True
            if while_waiting is not None and time.perf_counter() - start > SHORT_WAIT:
                while_waiting()
            return False

        try:
            self.whereabouts.wait_for(poll, describe, self.stall_timeout)
        except PeerLost as error:
            raise RuntimeError(self.whereabouts.with_causes(str(self.group.lost(error)))) from error
        except RuntimeError as error:  # of many kinds and places, which know nothing of skips
            self.whereabouts.explain(error)
            raise

    def wait_until(self, done: Callable[[], bool], what: str) -> None:
        """Poll `done` until all ranks have done their part in `what`, an operation that stall messages name."""
        rank = self.whereabouts.job_ranks[self.whereabouts.rank]
        with self.inside(what):
            self.wait_for(done, lambda: f"rank {rank} waits in {what} for the others")

    # Collective calls: every rank must make them, in the same order. Each begins with `_begin_collective`

    def _begin_collective(self, what: str, number: int = 0) -> int:
        """Return when all ranks are in the same call, with the largest `number` that one of them has given.

        The backends match collective operations by their order only: they would add up the weights of one
        rank and the loss of another. Raises CallError on all ranks if their calls differ.
        """
        call = self.whereabouts.call_or(what)
        checksum = zlib.crc32(f"{SAME_CALL.get(call, call)}: {what}".encode())
        numbers = torch.tensor([checksum, -checksum, number], device="cpu")
        self.whereabouts.collectives += 1
        self.wait_until(self.group.all_reduce(numbers, largest=True), what)
        largest, smallest, number = numbers.tolist()
        if largest != -smallest:
            raise CallError(self._describe_mismatch(call, what))
        return int(number)

    def _describe_mismatch(self, call: str, what: str) -> str:
        """Describe the different calls that ranks are in. All of them get here, so they can gather the calls."""
        own = packed((call, what, self.whereabouts.record()))
        calls, whats, records = zip(*self.group.gather(own, lambda done: self.wait_until(done, what)), strict=True)
        places = dict(enumerate(calls))
        if len(set(calls)) == 1:  # the same call, with different arguments
            places = {rank: f"{call}, for {what}" for rank, what in enumerate(whats)}
        line = f"{self.whereabouts.describe_calls(places)}: {SAME_CALLS}"
        return self.whereabouts.with_causes(line, records)

    def barrier(self, what: str = "a barrier") -> None:
        """Wait until all ranks have reached this call.

        Args:
            what: The name of the call in stall messages. It must be the same on all ranks.
        """
        self._begin_collective(what)

    def sum(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return the sum of `tensor` over all ranks, as a new tensor of the same shape, dtype and device."""
        too_short = tensor.dtype in (torch.float16, torch.bfloat16)  # MPI cannot add them
        result = tensor.detach().to("cpu", torch.float32 if too_short else tensor.dtype, copy=True).contiguous()
        if self.size > 1:
            what = f"a sum of {_described(result)}"
            with self.inside("sum()"):
                self._begin_collective(what)
                self.wait_until(self.group.all_reduce(result), what)
        return result.to(tensor)

    def mean(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return the mean of `tensor` over all ranks, as a new tensor. The mean of an integer tensor is float64."""
        with self.inside("mean()"):
            if not tensor.is_floating_point():
                return self.sum(tensor.double()).div_(self.size)
            wide = torch.promote_types(tensor.dtype, torch.float32)  # in 16 bits the sum could overflow
            return self.sum(tensor.to(wide)).div_(self.size).to(tensor.dtype)

    def flat_mean(
        self, tensors: Sequence[torch.Tensor], dtype: torch.dtype, is_coded: coded_mean.Coding = False
    ) -> torch.Tensor:
        """Return the mean over ranks of all elements of a model's `tensors`, as one vector in host memory.

        Args:
            dtype: The type in which sums are computed.
            is_coded: Whether it travels as codes (see `coded_mean`).
        """
        flat = torch.cat([t.reshape(-1).to("cpu", dtype) for t in tensors])
        if not is_coded:
            return self.mean(flat)
        self._begin_collective(f"a coded mean of {_described(flat)}")
        sizes = [t.numel() for t in tensors]
        if not 1 < self.nodes < self.size or not are_hosts_equal(self.node_of):
            self._coded_mean().average_(flat, sizes, range(len(flat)))
            return flat
        # A node averages by itself first, and each of its ranks codes a part. So one model's codes cross its link
        node = self.on_node()
        nodes = self.across_nodes()
        bounds = [len(flat) * rank // node.size for rank in range(node.size + 1)]
        flat = node.mean(flat)
        nodes._coded_mean().average_(flat, sizes, range(bounds[node.rank], bounds[node.rank + 1]))
        for rank, part in enumerate(flat.tensor_split(bounds[1:-1])):
            node.broadcast_(part, rank)
        return flat

    def _coded_mean(self) -> coded_mean.CodedMean:
        return coded_mean.CodedMean(self.rank, range(self.size), range(self.size), self._all_to_all)

    def _all_to_all(self, payloads: dict[int, torch.Tensor]) -> dict[int, torch.Tensor]:
        """Send bytes to each other rank, and return theirs. The backends need rows of equal length."""
        what = "a mean"
        longest = self._begin_collective(what, max(map(len, payloads.values())))
        sent, received = torch.zeros(2, self.size, longest // 8 + 2, dtype=torch.int64, device="cpu")
        for rank, payload in payloads.items():
            sent[rank, -1] = len(payload)
            sent[rank].view(torch.uint8)[: len(payload)] = payload
        self.wait_until(self.group.all_to_all(received, sent), what)
        return {rank: received[rank].view(torch.uint8)[: int(received[rank, -1])] for rank in payloads}

    def mean_of(self, number: float) -> float:
        """Return the mean of `number`, such as a loss, over all ranks."""
        with self.inside("mean_of()"):
            return float(self.mean(torch.tensor([number], dtype=torch.float64, device="cpu")))

    def gather(self, thing: Any, what: str = "a gathering") -> list[Any]:
        """Return a list with the `thing` of every rank, in rank order.

        Args:
            thing: Any small picklable object.
            what: The name of the call in stall messages. It must be the same on all ranks.
        """
        data = packed(thing)
        longest = self._begin_collective(what, len(data))
        return self.group.gather(data, lambda done: self.wait_until(done, what), longest)

    def gather_living(self, numbers: Sequence[float]) -> dict[int, list[float]]:
        """Return the `numbers` of each rank that takes part, up to rounding. Unlike `gather` it works in elastic jobs.

        Those have only means, so each rank fills its own row of a table.
        """
        table = torch.zeros(self.size, 1 + len(numbers), dtype=torch.float64, device="cpu")
        table[self.rank] = table.new_tensor([1, *numbers])
        return {rank: (row[1:] / row[0]).tolist() for rank, row in enumerate(self.mean(table)) if row[0]}

    def has_rival_writer(self) -> bool:
        """Return whether others have taken the last mean apart, and write it. Collective among a learner's ranks."""
        return False

    def gather_on_node(self, thing: Any) -> list[Any]:
        """Return the `thing` of every rank on this host, in rank order. Collective, for all ranks."""
        return [value for rank, value in enumerate(self.gather(thing)) if self.shares_memory_with(rank)]

    def all_or_none[Result](self, work: Callable[[], Result], what: str) -> Result:
        """Return this rank's result of `work`. If `work` raises a UserError on any rank, raise it on all.

        If only some hosts have that error, its message names them.
        """
        outcome = _attempt(work)
        errors = self.gather(outcome if isinstance(outcome, UserError) else None, what)
        for error in filter(None, errors):
            error.args = (self.first_problem([str(each or "") for each in errors]),)
            raise error
        return cast(Result, outcome)

    def by_first[Result](self, work: Callable[[], Result]) -> Result:
        """Call `work` on rank 0; return its result, or raise its UserError, on every rank."""
        outcome = self.broadcast(_attempt(work) if self.rank == 0 else None)
        if isinstance(outcome, UserError):
            raise outcome
        return cast(Result, outcome)

    def broadcast(self, thing: Any, root: int = 0) -> Any:
        """Send `thing`, a small picklable object, from rank `root` to all ranks, and return it on each of them."""
        what = "a broadcast"
        data = packed(thing if self.rank == root else None)
        message = torch.zeros(self._begin_collective(what, len(data)), dtype=torch.int64, device="cpu")
        message[: len(data)] = data
        self.wait_until(self.group.broadcast(message, root), what)
        return unpacked(message)

    def broadcast_(self, tensor: torch.Tensor, root: int = 0) -> None:
        """Overwrite `tensor` with the root's values, on every rank."""
        host = tensor.detach().to("cpu", copy=True).contiguous()  # a tensor shared with NumPy cannot be resized
        what = f"a broadcast of {_described(host)}"
        with self.inside("broadcast_()"):
            self._begin_collective(what)
            is_relayed = 1 < self.nodes < self.size and host.nbytes >= MIN_RELAYED_BYTES
            stages = self._relay(root) if is_relayed else [(self.group, root)]
            for group, sender in stages:
                self.wait_until(group.broadcast(host, sender), what)
        tensor.detach().copy_(host)

    def _relay(self, root: int) -> list[tuple[Group, int]]:
        """Return this rank's groups, each with its root, for a broadcast that reaches each node once. Collective.

        The backends' own trees ignore the nodes: between two hosts of eight ranks, they cross the link eight times.
        """
        node = self.on_node().group
        nodes = self.across_nodes().group
        between_nodes = []
        if self.local_rank == 0:
            nodes_in_order = list(dict.fromkeys(self.node_of))
            between_nodes.append((nodes, nodes_in_order.index(self.node_of[root])))
        if self.shares_memory_with(root):
            return [(node, self.local_rank_of(root)), *between_nodes]
        return [*between_nodes, (node, 0)]


def describe(group: Group, stall_timeout: float = STALL_TIMEOUT) -> Learners:
    """Return the learners of a group. Collective."""

    def wait(done: Done) -> None:
        wait_until(done, lambda: f"rank {group.rank} waits for the others to start", 0)

    nodes, hosts = zip(*group.gather(packed((group.node, group.host)), wait), strict=True)
    number = {node: index for index, node in enumerate(dict.fromkeys(nodes))}
    node_of = tuple(number[node] for node in nodes)
    return Learners(group.rank, node_of, hosts, group, Whereabouts(group.mailbox(), group.rank, hosts), stall_timeout)


def _described(tensor: torch.Tensor) -> str:
    return f"{tensor.numel()} numbers of type {str(tensor.dtype).removeprefix('torch.')}"


def _attempt[Result](work: Callable[[], Result]) -> Result | UserError:
    """Return the result of `work`, or the UserError that it raises."""
    try:
        return work()
    except UserError as error:
        return error
