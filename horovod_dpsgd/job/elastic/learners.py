"""The learners of an elastic job, with the interface of a fixed group. The only collective call is the mean."""

from __future__ import annotations

import functools
import logging
import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NoReturn

import torch
from torch import Tensor

from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.job.elastic.mean import mean
from horovod_dpsgd.job.elastic.membership import Membership
from horovod_dpsgd.job.elastic.network import Network
from horovod_dpsgd.job.elastic.options import Options, ranks_per_learner
from horovod_dpsgd.job.elastic.peer import Stage
from horovod_dpsgd.job.groups.alone import Alone
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.whereabouts import Whereabouts
from horovod_dpsgd.system import processes

log = logging.getLogger(__name__)


def refuse(what: str, instead: str = "see docs/elastic.md") -> NoReturn:
    raise MachineError(f"{what} cannot work in an elastic job, whose learners come and go: {instead}")


@dataclass(frozen=True)
class ElasticLearners(Learners):
    """`rank` is this learner's place, and `size` the number of places, of which any may be empty."""

    membership: Membership = field(kw_only=True)

    @property
    def local_rank(self) -> int:
        return int(os.environ.get("LOCAL_RANK", processes.environment_local_rank()))

    @property
    def local_size(self) -> int:
        return int(os.environ.get("LOCAL_WORLD_SIZE", processes.environment_local_size()))

    @property
    def permanent(self) -> Learners:
        return Learners(0, (0,), (self.group.host,), self.group, self.whereabouts)

    def count_training(self) -> int:
        return 1 + len(self.membership.network.training())

    def mean(self, tensor: Tensor) -> Tensor:
        """Return the mean over the training learners that make the same call after the same step."""
        dtype = tensor.dtype if tensor.is_floating_point() else torch.float64
        return self.flat_mean([tensor.detach()], dtype).view(tensor.shape).to(tensor.device)

    def flat_mean(self, tensors: Sequence[Tensor], dtype: torch.dtype) -> Tensor:
        membership, status = self.membership, self.membership.network.status
        if all(t.is_floating_point() for t in tensors):  # sums are in float64 anyway, so 16-bit weights travel as such
            dtype = functools.reduce(torch.promote_types, (t.dtype for t in tensors))

        def flatten() -> Tensor:
            return torch.cat([t.reshape(-1).to("cpu", dtype) for t in tensors])

        if status.stage == Stage.STARTING:
            return torch.tensor(membership.early_mean(flatten().tolist()), dtype=dtype, device="cpu")
        result = mean(membership.network, flatten, counts=status.is_healthy)
        if not result.places:  # nobody is healthy, so there is nobody to protect
            result = mean(membership.network, flatten)
        membership.lifecycle.note_present(result.places)
        return result.tensor

    def _begin_collective(self, what: str, number: int = 0) -> NoReturn:
        refuse(what, "use mean(), mean_of() or optimizer.averaged()")

    def check_mpi(self, what: str) -> NoReturn:
        refuse("MPI")


def check_process() -> None:
    """Raise MachineError unless this process can be a rank of a learner."""
    if processes.learner_above() is not None:
        raise MachineError('a worker of a learner cannot train: put the training under `if __name__ == "__main__":`')
    if (size := max(1, processes.size_by_pytorch())) != ranks_per_learner():
        raise MachineError(
            f"the process group has {size} ranks, but a learner of this elastic job has {ranks_per_learner()} "
            "(--ranks-per-learner, DPSGD_RANKS_PER_LEARNER): each learner needs a process group of its own"
        )


@functools.cache
def connect() -> ElasticLearners:
    """Find the job that the environment names, and take a place in it. Returns the same object every time."""
    check_process()
    options = Options.from_environment()
    if not options.secret and os.environ.get("LOCAL_RANK", "0") == "0":
        log.warning(
            "this job has no secret, so whoever reaches %s can read and change its weights: use --secret-file or "
            "DPSGD_SECRET",
            options.meet[0],
        )
    membership = Membership(Network(options))
    membership.lifecycle.watch_exit()
    processes.at_orderly_exit(membership.lifecycle.leave)
    group, nodes = Alone(), tuple(range(options.places))  # no two learners share memory
    whereabouts = Whereabouts(group.mailbox(), 0, [group.host])
    hosts = tuple(group.host if place == membership.place else "unknown" for place in nodes)
    learners = ElasticLearners(membership.place, nodes, hosts, group, whereabouts, membership=membership)
    processes.export_place(processes.Place(learners.rank, learners.size, learners.local_rank, learners.local_size))
    return learners
