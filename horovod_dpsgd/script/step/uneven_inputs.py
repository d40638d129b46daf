"""Support for unequal numbers of batches: a learner without batches keeps averaging with those that still train.

It asks all others to announce every step that they begin, and takes a step for each announcement. When all have joined,
all have taken as many steps as the learner with the most batches, with each optimizer of the model.
"""

import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NoReturn

from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.waiting import PeerLost

# Seconds between two reads of the mailbox by a learner that does not wait. A learner that depends on one that has
# joined waits for it, and reads meanwhile
READ_EVERY = 0.5


class UnevenInputs:
    """The messages between learners that have joined and those that still train. Creating one is collective.

    Args:
        begun: Returns how many steps this learner has begun, with each optimizer.

    Attributes:
        fetch: Another thread calls it now and then, since a step reads only what has arrived.
    """

    def __init__(self, learners: Learners, begun: Callable[[], list[int]]) -> None:
        self.learners = learners
        self._begun = begun
        self._mailbox = learners.group.mailbox()
        self.fetch = self._mailbox.fetch
        self._next_read = 0.0
        self._has_joined = False
        self._joined: dict[int, list[int]] = {}  # the learners that have joined, and the steps that each knows of
        self._announced: dict[int, list[int]] = {}  # the steps that others have begun, by rank
        self._early: list[tuple[int, tuple[bool, list[int]]]] = []  # messages of learners that have joined again

    def answer_peers(self, is_waiting: bool = True) -> None:
        """Announce new steps to learners that have joined. Call it in each step, and while waiting for others."""
        if is_waiting or time.perf_counter() >= self._next_read:
            self._read(self._mailbox.arrived(is_waiting))
        if self._joined and not self._has_joined:
            steps = self._begun()
            for rank, known in self._joined.items():
                if steps != known:
                    self._mailbox.send((False, steps), rank)
                    self._joined[rank] = steps

    def has_idle_peers(self) -> bool:
        """Return whether another learner is known to have run out of batches."""
        return bool(self._joined)

    def join(self) -> Iterator[list[int]]:
        """Yield the most steps that a learner has begun, whenever this one is behind; end when all have joined."""
        others = set(range(self.learners.size)) - {self.learners.rank}
        self._has_joined = True
        for rank in others:
            self._mailbox.send((True, self._begun()), rank)

        def most() -> list[int]:
            return [max(steps) for steps in zip(own, *self._announced.values(), strict=True)]

        def is_ready() -> bool:
            self._read(iter(self._mailbox.receive, None))
            if most() != own or self._joined.keys() == others:
                return True
            if self._mailbox.is_lost:
                raise PeerLost("the store of torch.distributed does not answer")
            return False

        while True:
            own = self._begun()
            self.learners.wait_for(is_ready, lambda: f"rank {self.learners.rank} has no batches left")
            if most() == own:
                break
            yield most()
        self._has_joined = False
        self._joined = {}
        self._announced = {}

    def refuse(self, reason: str) -> NoReturn:
        """Raise ValueError here, and on the others as soon as they read this mailbox."""
        for rank in set(range(self.learners.group.size)) - {self.learners.group.rank}:
            self._mailbox.send(reason, rank)
        raise ValueError(reason)

    def close(self) -> None:
        self._mailbox.close()

    def _read(self, new: Iterable[tuple[int, Any]]) -> None:
        """Read all messages. A learner's second request belongs to its next epoch, and is kept until then."""
        self._next_read = time.perf_counter() + READ_EVERY
        messages = [*self._early, *new]
        self._early = []
        for message in messages:
            if isinstance(message[1], str):
                raise ValueError(message[1])
            rank, (has_joined, steps) = message
            if rank in self._joined:
                self._early.append(message)
                continue
            self._announced[rank] = steps
            if has_joined:
                self._joined[rank] = steps
