"""Support for unequal numbers of batches: a learner without batches keeps averaging with those that still train.

It asks all others to announce every step that they begin, and takes a step for each announcement. When all have joined,
all have taken as many steps as the learner with the most batches.
"""

from __future__ import annotations

from collections.abc import Callable

from horovod_dpsgd.job.learners import Learners

JOINED, BEGINS = "has joined after so many steps", "begins its step of this number"  # what messages say


class Joining:
    """The messages between learners that have joined and those that still train. Creating one is collective."""

    def __init__(self, learners: Learners) -> None:
        self.learners = learners
        self._others = frozenset(range(learners.size)) - {learners.rank}
        self._mailbox = learners.group.mailbox()
        self._is_closed = False
        self._asked: list[tuple[int, int]] = []  # (rank, steps) of learners that have joined, in order of arrival
        self._joined: dict[int, int] = {}  # of this epoch: the number of steps by rank
        self._told: set[int] = set()  # those of them to whom this step is announced
        self._steps = 0  # how many steps this learner has begun
        self._begun = 0  # how many another learner has begun, as far as this one was told

    def begin(self, step: int) -> None:
        """Announce that this learner has a batch for `step`."""
        self._steps = step + 1
        self._told = set()
        self.attend()

    def attend(self) -> None:
        """Announce the current step to learners that have joined since. Call it repeatedly while waiting for others."""
        if self._is_closed:
            return
        self._read()
        for rank in self._joined.keys() - self._told:
            self._mailbox.send((BEGINS, self._steps), rank)
            self._told.add(rank)

    def join(self, step: int, take_step: Callable[[], None]) -> None:
        """Call `take_step` for every step that another learner takes, from `step` on; return when all have joined."""
        for rank in self._others:
            self._mailbox.send((JOINED, step), rank)
        self._begun = step

        def news() -> bool:
            self._read()
            return self._begun > step or self._joined.keys() == self._others

        while True:
            self.learners.wait_for(news, lambda: f"learner {self.learners.rank} has no batches left")
            if self._begun == step:
                break
            take_step()
            step += 1
        for _ in range(step, max(self._joined.values(), default=step)):
            take_step()
        self._joined = {}

    def close(self) -> None:
        self._is_closed = True
        self._mailbox.close()

    def _read(self) -> None:
        """Read all messages. A learner's second request waits: it is of its next epoch, which has no batches."""
        while message := self._mailbox.receive():
            rank, (says, steps) = message
            if says == JOINED:
                self._asked.append((rank, steps))
            else:
                self._begun = max(self._begun, steps)
        if self._asked:
            later = []
            for rank, steps in self._asked:
                if rank in self._joined:
                    later.append((rank, steps))
                else:
                    self._joined[rank] = steps
            self._asked = later
