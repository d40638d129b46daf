"""The ranks of one learner. Its rank 0, the leader, is the member of the job. The followers run its commands.

Only the leader communicates with other learners, so the ranks cannot disagree on the state of the job.
"""

from __future__ import annotations

import functools
import logging
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, NoReturn, TypeVar

import torch
from torch import Tensor

from horovod_dpsgd.job.elastic import learners as elastic
from horovod_dpsgd.job.elastic.lifecycle import LeftOver
from horovod_dpsgd.job.elastic.options import ranks_per_learner
from horovod_dpsgd.job.groups import Done, Group, torch_distributed
from horovod_dpsgd.job.groups.alone import Alone
from horovod_dpsgd.job.groups.group import packed
from horovod_dpsgd.job.learners import STALL_TIMEOUT, CallError, Learners
from horovod_dpsgd.job.waiting import wait_until
from horovod_dpsgd.job.whereabouts import Whereabouts
from horovod_dpsgd.system import processes

log = logging.getLogger(__name__)

Result = TypeVar("Result")

RETURN, EXIT = "return", "exit"  # the commands that end a call


class Ranks:
    """The ranks of this learner. All methods are collective among them, except `send_command`.

    stall_timeout: seconds for which the leader waits for another rank. The others wait for the leader without a limit,
        because it may be waiting for other learners.
    """

    def __init__(self, group: Group) -> None:
        self.group, self.rank, self.size, self.is_leader = group, group.rank, group.size, group.rank == 0
        self.stall_timeout, self._call = STALL_TIMEOUT, "init()"

    def wait(self, done: Done) -> None:
        line = f"rank {self.rank} of a learner waits in {self._call} for its other ranks, which must make the same call"
        timeout, warn = (self.stall_timeout, log.warning) if self.is_leader else (0, log.debug)
        wait_until(done, lambda: line, timeout, warn=warn)

    def gather(self, obj: Any = None) -> list[Any]:
        """Return every rank's `obj`, which must be small and picklable."""
        return self.group.gather(packed(obj), self.wait)

    def barrier(self) -> None:
        self.wait(self.group.all_reduce(torch.zeros(1, device="cpu")))

    def begin_call(self, call: str, report: Any = None) -> list[Any]:
        """Begin a call of the script, and return every rank's `report`. Raises CallError if their calls differ."""
        self._call = call
        calls, reports = zip(*self.gather((call, report)), strict=True)
        if len(set(calls)) > 1:
            where = ", ".join(f"rank {rank} is in {call}" for rank, call in enumerate(calls))
            raise CallError(f"all ranks of a learner must make the same calls, in the same order: {where}")
        return list(reports)

    def run_on_leader(self, work: Callable[[], Result], follower: object = None) -> Result:
        """Call `work` on the leader, and return its result on all ranks. `follower` runs the leader's commands."""
        if self.is_leader:
            try:
                result = work()
            except LeftOver as end:  # its status may be 0, after which torchrun would not end the other ranks
                self.send_command(EXIT, end.code)
                raise
            self.send_command(RETURN, result)
            return result
        while True:
            name, *arguments = self.gather()[0]
            if name == RETURN:
                return arguments[0]
            if name == EXIT:
                raise LeftOver(*arguments)
            getattr(follower, name)(*arguments)

    def send_command(self, name: str, *arguments: Any) -> None:
        """On the leader, inside `run_on_leader`: let the other ranks call their `follower`'s method `name`."""
        self.gather((name, *arguments))

    @contextmanager
    def shared_file(self, fill: Callable[[str], object]) -> Iterator[str]:
        """Yield the path of a file in host memory, after the leader has called `fill` with it. Mappings outlive it.

        Unlike a file in /dev/shm it is not limited to 64 MB in a container, and a killed learner leaves nothing behind.
        """
        with open(os.memfd_create("horovod_dpsgd"), "rb") as file:
            path = f"/proc/{os.getpid()}/fd/{file.fileno()}"
            if self.is_leader:
                fill(path)
            yield self.gather(path)[0]
            self.barrier()


@dataclass(frozen=True)
class ElasticRanks(Learners):
    """All processes of an elastic job whose learners have several ranks. `rank` and `size` count processes."""

    ranks: Ranks = field(kw_only=True)

    @property
    def local_rank(self) -> int:
        return self.ranks.rank

    @property
    def local_size(self) -> int:
        return self.ranks.size

    def mean(self, tensor: Tensor) -> Tensor:
        """Return the mean over all ranks of the training learners that make the same call after the same step."""
        ranks, dtype = self.ranks, tensor.dtype if tensor.is_floating_point() else torch.float64
        ranks.begin_call(f"mean() of {tensor.numel()} numbers")
        total = tensor.detach().to("cpu", torch.float64, copy=True).contiguous()
        ranks.wait(ranks.group.all_reduce(total))
        return ranks.run_on_leader(lambda: elastic.connect().mean(total.div(ranks.size).to(dtype))).to(tensor.device)

    def _begin_collective(self, what: str, number: int = 0) -> NoReturn:
        elastic.refuse(what, "use mean(), mean_of() or optimizer.averaged()")

    def check_mpi(self, what: str) -> NoReturn:
        elastic.refuse("MPI")


@functools.cache
def connect() -> ElasticRanks:
    """Connect the ranks of this learner, and its leader with the job. Returns the same object every time."""
    elastic.check_process()
    if ranks_per_learner() > 1:
        processes.end_with_parent()  # torchrun cannot end its workers if it is killed
    ranks = Ranks(torch_distributed.everyone() if ranks_per_learner() > 1 else Alone())
    place, places = ranks.run_on_leader(lambda: (elastic.connect().rank, elastic.connect().size))
    nodes, alone = tuple(rank // ranks.size for rank in range(places * ranks.size)), Alone()
    hosts = tuple(alone.host if node == place else "unknown" for node in nodes)
    whereabouts = Whereabouts(alone.mailbox(), 0, [alone.host])
    job = ElasticRanks(place * ranks.size + ranks.rank, nodes, hosts, alone, whereabouts, ranks=ranks)
    if ranks.size > 1:
        processes.export_place(processes.Place(job.rank, job.size, job.local_rank, job.local_size))
    return job
