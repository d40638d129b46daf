"""The interface to the other learners: a few collective operations, and small messages from one learner to another.

`Learners` builds all others on these. Operations return at once, with a function that tests whether this learner's part
is done. It has to be called until it returns True, since some libraries make progress only when they are asked.
"""

from __future__ import annotations

import pickle
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from datetime import timedelta
from functools import partial
from typing import Any, NoReturn

import torch
from torch import Tensor

Done = Callable[[], bool]


class Mailbox(ABC):
    """Small messages to single learners. Those of one sender arrive in the order in which they were sent."""

    is_lost = False  # whether the process that kept the messages has ended: no more arrive
    is_reliable = True  # whether every message arrives, so that a learner may wait for one
    port: int | None = None  # of the store that keeps the messages, if there is one

    @abstractmethod
    def send(self, thing: Any, rank: int) -> None:
        """Send any small picklable object; return at once."""

    def swap(self, messages: Sequence[tuple[Any, int]]) -> None:
        """Send each (thing, rank), and bring the message of a partner here meanwhile, for a later `receive`."""
        for thing, rank in messages:
            self.send(thing, rank)

    def announce(self, thing: Any, ranks: Iterable[int]) -> None:
        """Send the same to all other learners, which are `ranks`. One that polls rarely may get only the last few."""
        for rank in ranks:
            self.send(thing, rank)

    @abstractmethod
    def receive(self) -> tuple[int, Any] | None:
        """Return the next message and the rank of its sender, as (rank, thing); None if there is none now."""

    def arrived(self, is_waiting: bool) -> list[tuple[int, Any]]:
        """Return the messages that are here. Unlike `receive` it does not wait for the network, and so needs `fetch`.

        Args:
            is_waiting: Whether the caller waits for something else. It then spends a part of that time on fetching.
        """
        return list(iter(self.receive, None))

    def fetch(self) -> None:
        """Bring messages here, if they do not come by themselves. Any thread may call it, without the reader's lock."""
        return None

    def refresh(self) -> None:
        """Let the next read find all messages that were sent before now, even if that takes a round trip."""
        return None

    def close(self) -> None:
        """Release the mailbox. Collective."""
        return None


class Group(ABC):
    """All learners of a job.

    Collective operations are paired by their order: all learners must start the same ones, in the same order. Their
    tensors must be contiguous, and have a type that the library can add: not one of 16 bits.

    Attributes:
        name: The name and version of the communication library.
        host: The name of this learner's host.
        node: A value that is equal only on the learners of one node.
        uses_mpi: Whether the library is MPI, which keeps the process of each learner until all have ended, and makes
            progress only while it is called.
        device: Where tensors have to be.
    """

    name: str
    rank: int
    size: int
    host: str
    node: object
    uses_mpi = False
    device = torch.device("cpu")

    @abstractmethod
    def all_reduce(self, out: Tensor, own: Tensor | None = None, largest: bool = False) -> Done:
        """Write the sum of all learners' `own` to `out`, or the largest value of each element. None: in place."""

    @abstractmethod
    def broadcast(self, tensor: Tensor, root: int) -> Done:
        """Overwrite `tensor` with the root's."""

    @abstractmethod
    def all_to_all(self, out: Tensor, own: Tensor) -> Done:
        """Send row k of `own` [size, ...] to learner k, and receive its row for this learner in row k of `out`."""

    def all_gather(self, rows: Tensor) -> Done:
        """Overwrite row k of `rows` [size, length] with that of learner k."""

        def broadcast_each() -> Iterator[bool]:
            for root, row in enumerate(rows):
                done = self.broadcast(row, root)
                while not done():
                    yield False

        return partial(next, broadcast_each(), True)

    def in_sequence(self, wait: Callable[[Done], None]) -> AbstractContextManager[Callable[[Done], None]]:
        """Yield the function to call after each of several operations, before computing with its result.

        Args:
            wait: Returns when the operation that it is given is done.
        """
        return nullcontext(wait)

    def duplicate(self) -> Group:
        """Return a group of the same learners whose operations may be started in another order. Collective."""
        return self.among(range(self.size))

    @property
    def on_host(self) -> Group:
        """The same learners, for tensors in host memory."""
        return self

    @abstractmethod
    def among(self, ranks: Sequence[int]) -> Group:
        """Return a group of this learner and some others, in this order. Collective: each names its own group."""

    @abstractmethod
    def mailbox(self) -> Mailbox:
        """Return a new mailbox. Collective."""

    def background_mailbox(self) -> Mailbox | None:
        """Return a new mailbox for a thread that must not wait for the script, or None if none can be. Collective."""
        return None

    def free(self) -> None:
        """Release a group made by `duplicate`. Collective."""
        return None

    @abstractmethod
    def abort(self, reason: str) -> NoReturn:
        """End the processes of all learners with status 1. Those who wait for this one may print the reason."""

    def make_default(self, timeout: timedelta | None = None) -> None:
        """Make PyTorch's default process group, if PyTorch connects the learners and there is none. Collective."""
        return None

    def lost(self, error: RuntimeError) -> RuntimeError:
        """Return the error to raise when the connection to a learner is lost."""
        return error

    def advice(self, error: BaseException) -> str:
        """Return a possible remedy, if this uncaught error is one of the backend's, or else an empty string."""
        return ""

    def leave(self) -> None:
        """Note that this learner's script has ended, for those who wait for it."""
        return None

    @property
    @abstractmethod
    def has_ended(self) -> bool:
        """Whether learners cannot communicate any more, because the script has shut down the backend."""

    @property
    def is_replaced(self) -> bool:
        """Whether the script has shut down the backend, and started it again."""
        return False

    def gather(self, own: Tensor, wait: Callable[[Done], None], longest: int = 0) -> list[Any]:
        """Return the objects of all learners, by rank. Collective.

        Args:
            own: This learner's object, `packed`.
            wait: Returns when the operation that it is given is done.
            longest: The largest size of `own`, if it is known.
        """
        if not longest:
            size = torch.tensor([len(own)], device="cpu")
            wait(self.all_reduce(size, largest=True))
            longest = int(size)
        table = torch.zeros(self.size, longest, dtype=torch.int64, device="cpu")  # each learner adds its own row
        table[self.rank, : len(own)] = own
        wait(self.all_reduce(table))
        return [unpacked(row) for row in table]


def packed(thing: Any) -> Tensor:
    """Return a picklable object as a tensor of int64, which every library can add."""
    data = pickle.dumps(thing)
    return torch.frombuffer(bytearray(data + bytes(-len(data) % 8)), dtype=torch.int64)


def unpacked(row: Tensor) -> Any:
    """Invert `packed`. Padding at the end of the tensor is ignored."""
    return pickle.loads(row.numpy().tobytes())
