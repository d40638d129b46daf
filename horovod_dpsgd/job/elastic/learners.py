"""The learners of an elastic job, with the interface of a fixed group. The only collective call is the mean."""

import functools
import logging
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NoReturn

import torch
from torch import Tensor

from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.job import coded_mean, shutdown
from horovod_dpsgd.job.coded_mean import Coding
from horovod_dpsgd.job.elastic.mailbox import PeerMailbox
from horovod_dpsgd.job.elastic.mean import mean
from horovod_dpsgd.job.elastic.membership import Membership
from horovod_dpsgd.job.elastic.network import Network
from horovod_dpsgd.job.elastic.options import Options, ranks_per_learner
from horovod_dpsgd.job.elastic.peer import Stage
from horovod_dpsgd.job.elastic.ranks import Ranks
from horovod_dpsgd.job.groups import Mailbox, torch_distributed
from horovod_dpsgd.job.groups.alone import Alone
from horovod_dpsgd.job.learners import Learners, describe
from horovod_dpsgd.system import children, processes

log = logging.getLogger(__name__)


def refuse(what: str, instead: str = "see docs/elastic.md") -> NoReturn:
    raise MachineError(f"{what} cannot work in an elastic job, whose learners come and go: {instead}")


class Leader:
    """A rank's access to the job, through the leader of its learner. Creating it and `call` are collective.

    Attributes:
        membership: Exists only on the leader itself.
        stage, training: This learner's stage, and the places of all that train, as of the last `call`. Unlike the
            network's, they are equal on all ranks.
        has_told_rank: Whether the script has called `rank()` since its last step.
    """

    membership: Membership

    def __init__(self, ranks: Ranks, join: Callable[[], Membership]) -> None:
        self.ranks = ranks

        def start(_: object) -> list[tuple[int, Options]]:
            self.membership = join()
            return [(self.membership.place, self.membership.options)] * ranks.size

        self.place, self.options = ranks.scatter(start)
        self.stage = int(Stage.STARTING)
        self.training = [self.place]
        self.has_told_rank = False

    def call[Result](self, work: Callable[[Membership], Result]) -> Result:
        """Return the leader's result of `work` on all ranks."""
        return self.gather(None, lambda membership, _: work(membership))

    def gather[Result](self, report: Any, work: Callable[[Membership, list[Any]], Result]) -> Result:
        """Like `call`, but `work` also gets the `report` of every rank."""

        def with_view(reports: list[Any]) -> list[tuple[Result, int, list[int]]]:
            result = work(self.membership, reports)
            network = self.membership.network
            return [(result, network.status.stage, sorted({self.place, *network.training()}))] * len(reports)

        result, self.stage, self.training = self.ranks.scatter(with_view, report)
        return result

    def is_first(self) -> bool:
        """Return whether this process may write results now. Not collective."""
        # If the leader waited here alone, its followers would run into the timeout of their next collective
        return self.ranks.is_leader and self.membership.lifecycle.is_first(may_wait=self.ranks.size == 1)


@dataclass(frozen=True)
class ElasticLearners(Learners):
    """All ranks of all places, of which any may be empty. Rank k of a learner has the number place * K + k.

    Attributes:
        are_counterparts: Whether these are only the ranks with this one's k. Their numbers are then the places.
    """

    leader: Leader = field(kw_only=True)
    are_counterparts: bool = field(default=False, kw_only=True)

    @property
    def membership(self) -> Membership:
        return self.leader.membership

    @property
    def local_rank(self) -> int:
        return int(os.environ.get("LOCAL_RANK", processes.environment_local_rank()))

    @property
    def local_size(self) -> int:
        return int(os.environ.get("LOCAL_WORLD_SIZE", processes.environment_local_size()))

    @property
    def fixed_group(self) -> Learners:
        if self.are_counterparts:
            return Learners(0, (0,), (self.group.host,), self.group, self.whereabouts)
        ranks = self.leader.ranks
        return replace(ranks.group, stall_timeout=self.stall_timeout if ranks.is_leader else 0)

    def counterparts(self, ranks: Sequence[int]) -> Learners:
        places = tuple(range(len(ranks)))
        hosts = tuple(self.hosts[rank] for rank in ranks)
        return replace(self, _rank=self.leader.place, node_of=places, hosts=hosts, are_counterparts=True)

    def training(self) -> Sequence[int]:
        return self.leader.training

    def count_batch(self, step: int) -> int:
        return self.leader.call(lambda membership: membership.count.add_batch(step))

    def gather_local(self, thing: Any) -> list[Any]:
        return self.leader.gather(thing, lambda _, things: things)

    def mailbox(self, tag: str, fields: dict[str, Any]) -> Mailbox:
        return PeerMailbox(self.membership.network if self.leader.ranks.is_leader else None, tag, fields)

    def mean(self, tensor: Tensor) -> Tensor:
        """Return the mean over the training learners that make the same call after the same step."""
        dtype = tensor.dtype if tensor.is_floating_point() else torch.float64
        with self.inside(f"mean() of {tensor.numel()} numbers"):
            return self._mean_of_ranks([tensor], dtype, self._mean_of_places).view(tensor.shape).to(tensor.device)

    def flat_mean(self, tensors: Sequence[Tensor], dtype: torch.dtype, is_coded: Coding = False) -> Tensor:
        of_places = functools.partial(self._mean_of_places, is_of_model=True, is_coded=is_coded)
        return self._mean_of_ranks(tensors, dtype, of_places)

    def has_rival_writer(self) -> bool:
        return self.leader.call(lambda membership: membership.lifecycle.writer.has_rival_writer())

    def _mean_of_ranks(self, tensors: Sequence[Tensor], dtype: torch.dtype, of_places: Callable[..., Tensor]) -> Tensor:
        ranks = self.leader.ranks
        tensors = [t.detach() for t in tensors]
        if all(t.is_floating_point() for t in tensors):  # sums are in float64 anyway, so 16-bit weights travel as such
            dtype = functools.reduce(torch.promote_types, (t.dtype for t in tensors))

        def mean_of_shards(by_rank: list[Sequence[Tensor]]) -> Sequence[Tensor]:
            together = of_places([t for shards in by_rank for t in shards], dtype)
            return together.split([sum(t.numel() for t in shards) for shards in by_rank])

        def mean_of_ranks(copies: list[Tensor]) -> list[Any]:
            total = sum(copy.to("cpu", torch.float64) for copy in copies)
            return [torch.div(total, ranks.size).to(dtype), *[None] * (ranks.size - 1)]

        if self.are_counterparts or ranks.size == 1:
            return ranks.scatter(mean_of_shards, tensors)
        means = [ranks.scatter(mean_of_ranks, t) for t in tensors]  # one by one, or the leader would hold K models
        return ranks.share(lambda: of_places(means, dtype))

    def _mean_of_places(
        self, tensors: Sequence[Tensor], dtype: torch.dtype, is_of_model: bool = False, is_coded: Coding = False
    ) -> Tensor:
        membership = self.membership
        status = self.membership.network.status

        def flatten() -> Tensor:
            return torch.cat([t.reshape(-1).to("cpu", dtype) for t in tensors])

        if status.stage == Stage.STARTING:
            return torch.tensor(membership.early_mean(flatten().tolist()), dtype=dtype, device="cpu")
        sizes = [t.numel() for t in tensors]
        sizes = sizes if is_coded and coded_mean.is_worthwhile(sum(sizes), dtype) else []
        counts = status.has_good_weights if is_of_model else not status.has_diverged
        follows = None if is_of_model else membership.averaged_with
        has_fast_links = is_coded == "auto" and membership.probes.outrun_codes(sum(sizes), dtype)
        result = mean(membership.network, flatten, counts, sizes, follows, has_fast_links)
        if not result.places:  # no member has good weights, so there is nobody to protect
            membership.lifecycle.has_good_mean &= not is_of_model
            result = mean(membership.network, flatten, True, sizes, follows)
        if self.leader.ranks.size > 1:  # all ranks wait here, unlike in the `is_first` that follows
            membership.lifecycle.wait_for_quorum()
        if result.members is not None:
            membership.lifecycle.note_mean(result.members, is_of_model)
        if is_of_model:
            membership.averaged_with = result.places
        return result.tensor

    def _begin_collective(self, what: str, number: int = 0) -> NoReturn:
        refuse(what, "use mean(), mean_of() or optimizer.averaged()")

    def check_mpi(self, what: str) -> NoReturn:
        refuse("MPI")


def _check_process() -> None:
    """Raise MachineError unless this process can be a rank of a learner."""
    if processes.parent_rank_info() is not None:
        raise MachineError('a worker of a learner cannot train: put the training under `if __name__ == "__main__":`')
    size = max(1, processes.size_by_pytorch())
    if size != ranks_per_learner():
        raise MachineError(
            f"the process group has {size} ranks, but a learner of this elastic job has {ranks_per_learner()} "
            "(--ranks-per-learner, DPSGD_RANKS_PER_LEARNER): each learner needs a process group of its own"
        )


def _join() -> Membership:
    options = Options.from_environment()
    membership = Membership(Network(options))
    if not (options.secret or options.open) and os.environ.get("LOCAL_RANK", "0") == "0":
        log.warning(
            "this job has no secret, so every user of this host can read and change its weights: use --secret-file or "
            "DPSGD_SECRET"
        )
    membership.lifecycle.watch_exit()
    processes.at_orderly_exit(membership.lifecycle.leave)
    processes.at_failed_exit(membership.lifecycle.fail)
    return membership


@functools.cache
def connect() -> ElasticLearners:
    """Find the job that the environment names, and take a place in it. Returns the same object every time."""
    _check_process()
    children.prepare_fork_server()
    size = ranks_per_learner()
    alone = Alone()
    if size > 1:
        processes.end_with_parent()  # a torchrun that is killed cannot end its workers
    own = describe(torch_distributed.everyone() if size > 1 else alone)
    processes.at_orderly_exit(shutdown.watch_pulse(own))
    leader = Leader(Ranks(own), _join)
    nodes = tuple(rank // size for rank in range(leader.options.places * size))  # no two learners share memory
    hosts = tuple(alone.host if node == leader.place else "unknown" for node in nodes)
    job = ElasticLearners(leader.place * size + own.rank, nodes, hosts, alone, own.whereabouts, leader=leader)
    processes.export_rank_info(processes.RankInfo(job.rank, job.size, job.local_rank, job.local_size))
    return job
