"""Connect the ranks of one elastic learner.

Its rank 0, the leader, is the member of the job, and the other ranks are its followers.

All ranks run the same code. Whatever depends on other learners is decided by the leader and sent to the followers, so
the ranks cannot disagree on the state of the job. They are on one host, and talk through pipes: unlike a process group,
these open no port, may block in a daemon thread, and outlast the script's `destroy_process_group()`.
"""

import fcntl
import os
import pickle
import select
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, BinaryIO

import numpy as np
import torch
from torch import Tensor

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.job.elastic.lifecycle import LeftOver
from horovod_dpsgd.job.groups import Group
from horovod_dpsgd.job.learners import CallError, Learners
from horovod_dpsgd.job.waiting import wait_until
from horovod_dpsgd.system import memory_files

PIPE_BYTES = 2**20  # the most that Linux grants by default


class Pipes:
    """Carries picklable objects between the leader and each follower. Creating one is collective.

    Only one thread of a rank may use it at a time. Raises EOFError or BrokenPipeError if the other side has ended.
    """

    def __init__(self, ranks: Learners) -> None:
        self.is_leader = ranks.rank == 0
        self._readers: list[BinaryIO] = []
        self._writers: list[BinaryIO] = []
        if self.is_leader:
            for reader, writer in ranks.gather(None)[1:]:
                self._open(reader, writer)
            ranks.barrier()
            return
        up_reader, up_writer = os.pipe()
        down_reader, down_writer = os.pipe()
        self._open(down_reader, up_writer)
        ranks.gather((memory_files.path_of(up_reader), memory_files.path_of(down_writer)))
        ranks.barrier()
        os.close(up_reader)
        os.close(down_writer)

    def _open(self, reader: int | str, writer: int | str) -> None:
        self._readers.append(open(reader, "rb"))  # noqa: SIM115
        self._writers.append(open(writer, "wb"))  # noqa: SIM115
        with suppress(PermissionError):  # beyond the user's quota. A small pipe is only slower
            fcntl.fcntl(self._writers[-1], fcntl.F_SETPIPE_SZ, PIPE_BYTES)

    def send(self, things: Sequence[Any]) -> None:
        """Send one object to each follower, or from a follower to the leader."""
        for writer, thing in zip(self._writers, things, strict=True):
            _Pickler(writer, pickle.HIGHEST_PROTOCOL).dump(thing)
            writer.flush()

    def receive(self) -> list[Any]:
        """Return one object of each follower, or on a follower that of the leader."""
        return [pickle.load(reader) for reader in self._readers]

    def are_ready(self) -> bool:
        """Return whether all have begun to send. It waits a moment for that."""
        poll = select.poll()
        for reader in self._readers:
            poll.register(reader, select.POLLIN)
            if not poll.poll(100):
                return False
            poll.unregister(reader)
        return True


class _Pickler(pickle.Pickler):
    def reducer_override(self, thing: Any) -> Any:
        """Write only a tensor's own bytes. PyTorch would copy all of its storage twice, and keep its device."""
        if type(thing) is not Tensor or thing.layout != torch.strided:
            return NotImplemented
        # `numpy()` makes a storage unresizable, so anything but a message is copied
        host = thing.detach().to("cpu", copy=thing.dtype != torch.uint8).contiguous()
        return _tensor, (host.view(-1).view(torch.uint8).numpy(), thing.dtype, tuple(thing.shape))


def _tensor(data: np.ndarray, dtype: torch.dtype, shape: tuple[int, ...]) -> Tensor:
    return (torch.from_numpy(data).view(dtype) if data.size else torch.empty(0, dtype=dtype, device="cpu")).view(shape)


class Ranks:
    """The ranks of this learner. Creating it is collective among them, and so are its methods.

    Args:
        group: Their connection by `torch.distributed`.

    Attributes:
        background: The pipes for the threads of the exchange.
        stall_timeout: Seconds for which the leader waits for a follower. Followers wait for the leader without a limit,
            because it may be waiting for other learners.
    """

    def __init__(self, group: Learners) -> None:
        self.group = group
        self.rank = group.rank
        self.size = group.size
        self.is_leader = group.rank == 0
        self._pipes = Pipes(group)
        self.background = Pipes(group)
        self.stall_timeout = group.stall_timeout

    def scatter[Result](self, work: Callable[[list[Any]], Sequence[Result]], report: Any = None) -> Result:
        """Let the leader call `work` with every rank's `report`. It returns a result for each rank.

        Raises CallError on all ranks if they are in different calls of the library.
        """
        if self.size == 1:
            return work([report])[0]
        call = self.group.whereabouts.call_or("a call of horovod_dpsgd")
        group = self.group.group
        if not self.is_leader:
            connected(group, self._pipes.send, [(call, report)])
            ((result, error),) = connected(group, self._pipes.receive)
            if error:
                raise error
            return result
        line = f"rank 0 of a learner waits in {call} for its other ranks, which must make the same call"
        wait_until(self._pipes.are_ready, lambda: line, self.stall_timeout)
        calls, reports = zip((call, report), *connected(group, self._pipes.receive), strict=True)
        try:
            if len(set(calls)) > 1:
                where = ", ".join(f"rank {rank} is in {call}" for rank, call in enumerate(calls))
                raise CallError(f"all ranks of a learner must make the same calls, in the same order: {where}")
            own, *others = work(list(reports))
        except (UserError, CallError, LeftOver) as error:  # LeftOver's status may be 0, which ends no other rank
            connected(group, self._pipes.send, [(None, error)] * (self.size - 1))
            raise
        connected(group, self._pipes.send, [(result, None) for result in others])
        return own

    def share[Result](self, work: Callable[[], Result]) -> Result:
        """Return the leader's result of `work`, which may be large: the followers map one copy of its tensors.

        Unlike a file in /dev/shm that copy is not limited to 64 MB in a container, and ends with the processes.
        """
        if self.size == 1:
            return work()
        with open(memory_files.create("horovod_dpsgd"), "rb") as file:

            def save(_: object) -> list[Any]:
                result = work()
                path = memory_files.path_of(file.fileno())
                torch.save(result, path)
                return [result, *[path] * (self.size - 1)]

            result = self.scatter(save)
            if not self.is_leader:
                result = torch.load(result, "cpu", weights_only=False, mmap=True)
            self.scatter(lambda reports: reports)  # the leader keeps the file open until all have mapped it
        return result


def connected[Result](group: Group, transfer: Callable[..., Result], *arguments: Any) -> Result:
    """Call a method of `Pipes`. If another rank has ended, raise the error that the ranks' `group` would raise."""
    try:
        return transfer(*arguments)
    except (EOFError, BrokenPipeError, pickle.UnpicklingError) as error:
        raise group.lost(RuntimeError("a rank of this learner has ended")) from error
