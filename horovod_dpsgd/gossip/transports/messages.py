"""Two-sided messages with weights, MPI's and gloo's, as jobs for the progress engine. See also `one_sided`."""

import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack

from torch import Tensor

from horovod_dpsgd.job.groups.mpi import all_done, parts
from horovod_dpsgd.job.groups.torch_distributed import TorchGroup
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.waiting import PeerLost

# A job is a coroutine. When it has to wait, it yields the number of seconds after which it wants to be continued.
Job = Iterator[float]

# Seconds between two polls
QUIET = 10e-3  # when there is no job: messages may still be in a buffer of MPI's
IDLE = 0.5e-3  # while a job waits for other learners
MOVING = 200e-6  # while data comes in: the socket's buffer must not fill up, but the learner needs its core
TAGS = 2**15  # message tags that every MPI library has


def completion(test: Callable[[], bool]) -> Job:
    """Return a job that polls `test` until it returns True."""
    while not test():
        yield MOVING


class MPIMessages:
    """Messages on a communicator of their own. Raises RuntimeError if MPI was started without MPI_THREAD_MULTIPLE."""

    name = "MPI messages"

    def __init__(self, learners: Learners) -> None:
        from mpi4py import MPI

        if MPI.Query_thread() != MPI.THREAD_MULTIPLE:
            raise RuntimeError(
                "training on more than one host needs MPI_THREAD_MULTIPLE: start MPI by mpi4py, or ask for that level"
            )
        self.world = learners.world.Dup()
        self._never_matched = self.world.Irecv(bytearray(), source=self.world.rank)

    def swap(self, outgoing: Mapping[int, Tensor], incoming: Mapping[int, Tensor], tag: int) -> Job:
        """Start to send and to receive contiguous tensors of any size, by rank; return the job that completes it."""
        # Sending comes first: MPI's answer to the partner's request to send would queue behind these weights over TCP,
        # and the two directions would take turns
        requests = []
        for rank, tensor in outgoing.items():
            requests += [self.world.Isend(part, rank, tag % TAGS) for part in parts(tensor)]
        for rank, tensor in incoming.items():
            requests += [self.world.Irecv(part, rank, tag % TAGS) for part in parts(tensor)]
        return completion(all_done(requests))

    def progress(self) -> float:
        """Let the library move data; return the seconds after which it needs the next call."""
        self.poll()
        return QUIET

    def poll(self) -> None:
        """Enter MPI, so that it moves the data of all messages and windows."""
        # Not Iprobe: with the pml ucx, only every hundredth call of it lets other learners' one-sided calls proceed
        self._never_matched.Test()

    def close(self) -> None:
        self._never_matched.Cancel()
        self._never_matched.Wait()
        self.world.Free()


class GlooMessages:
    """The same by torch.distributed. gloo cannot test whether a message has arrived, so `swap` blocks until it has."""

    name = "gloo"

    def __init__(self, group: TorchGroup) -> None:
        self._gloo = group.messages
        self._tag = next(group.numbers)  # learners may publish for several optimizers in different orders

    def swap(self, outgoing: Mapping[int, Tensor], incoming: Mapping[int, Tensor], tag: int) -> Job:
        """Raises PeerLost if a partner has ended. Messages are paired by their order, not by `tag`."""
        try:
            with ExitStack() as started:  # waits for the messages of other partners even if one has ended
                for rank, inbox in incoming.items():
                    # Receiving comes first: gloo's notice that it is ready would queue behind the weights over TCP
                    started.callback(self._gloo.recv([inbox], rank, self._tag).wait)
                    started.callback(self._gloo.send([outgoing[rank]], rank, self._tag).wait)
        except RuntimeError as error:
            raise PeerLost(error) from error
        return iter(())

    def progress(self) -> float:
        return threading.TIMEOUT_MAX  # gloo has its own threads

    def close(self) -> None:
        """The connections belong to the group."""


def two_sided(learners: Learners) -> MPIMessages | GlooMessages:
    """Return messages by the library that connects the learners. Collective."""
    if isinstance(learners.group, TorchGroup):
        return GlooMessages(learners.group)
    return MPIMessages(learners)
