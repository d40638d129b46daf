"""Time methods fairly: they alternate, and all learners start together.

Contenders run A B C A B C ..., so that a disturbance of the machine affects all of them equally. The ratio of two
contenders is taken within each round, and the median over the rounds is reported. A round lasts until the last learner
is done.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.system import machine

MIN_ROUNDS = 3  # run even if the time budget is spent
START_DELAY = 1e-3  # seconds per learner between agreeing on a start time and starting, so that all can wake up

Contender = Callable[[], object]


@dataclass(frozen=True)
class Times:
    """Seconds per call, [learners, rounds]."""

    seconds: np.ndarray

    @property
    def slowest(self) -> np.ndarray:
        """Return the seconds until the last learner was done, [rounds]."""
        return self.seconds.max(axis=0)

    @property
    def median(self) -> float:
        return float(np.median(self.slowest))

    def row(self, floor: Times) -> dict[str, Any]:
        """Return median and quartiles of the seconds, and of the ratio to the floor, for a line of output."""
        ratios = self.slowest / floor.slowest
        return {
            "seconds": self.median,
            "seconds_quartiles": np.percentile(self.slowest, [25, 75]).tolist(),
            "turns": len(ratios),
            "ratio": float(np.median(ratios)),
            "ratio_quartiles": np.percentile(ratios, [25, 75]).tolist(),
            "ratio_of_sums": float(self.slowest.sum() / floor.slowest.sum()),  # a median hides rare costs
        }


class Stopwatch:
    """Times contenders in `rounds` rounds, or in fewer (at least three) once `budget` seconds are spent.

    Constructor and `compare` are collective.
    """

    def __init__(self, learners: Learners, rounds: int = 9, budget: float = 60.0) -> None:
        self.learners = learners
        self.rounds = rounds
        self.budget = budget
        self.one_clock = on_one_machine(learners)

    def compare(
        self, contenders: Mapping[str, Contender], calls: int = 1, warm_up: int = 2, lead: int = 0
    ) -> dict[str, Times]:
        """Return the seconds per call of each contender. A round is `calls` calls.

        Args:
            warm_up: Untimed calls before the first round.
            lead: Untimed calls at the start of every round. They fill the cache, and start the communication that the
                first timed call waits for.
        """
        start = time.perf_counter()
        for contender in contenders.values():
            self.once(contender, warm_up)
        timed = {name: partial(self.once, contender, calls, lead) for name, contender in contenders.items()}
        return self.in_rounds(timed, start)

    def in_rounds(self, contenders: Mapping[str, Callable[[], float]], start: float) -> dict[str, Times]:
        """Run contenders that return their own duration.

        Args:
            start: The `time.perf_counter` at which the budget began.
        """
        rounds: list[list[float]] = []
        while len(rounds) < self.rounds:
            rounds.append([contender() for contender in contenders.values()])
            if len(rounds) >= MIN_ROUNDS and self.learners.broadcast(time.perf_counter() - start > self.budget):
                break
        everyone = np.array(self.learners.gather(rounds))
        return {name: Times(everyone[:, :, column]) for column, name in enumerate(contenders)}

    def once(self, contender: Contender, calls: int, lead: int = 0) -> float:
        """Return the seconds per call on this learner, after `lead` untimed calls."""
        start = self.start_together()
        for _ in range(lead):
            contender()
            start = time.perf_counter()
        for _ in range(calls):
            contender()
        return (time.perf_counter() - start) / max(1, calls)

    def start_together(self) -> float:
        """Wait for a common start time and return it. With only a barrier, a learner may start 1 ms late."""
        self.learners.barrier("the start of a round")
        if self.learners.size == 1 or not self.one_clock:
            return time.perf_counter()
        # perf_counter reads CLOCK_MONOTONIC, which all processes of a machine share
        start: float = self.learners.broadcast(time.perf_counter() + START_DELAY * (2 + self.learners.size))
        now = time.perf_counter()
        time.sleep(max(0.0, start - now))
        return max(start, now)  # over a slow link the message may be late


def on_one_machine(learners: Learners) -> bool:
    """Return whether all learners run under one kernel, as emulated hosts do. Collective."""
    boots = learners.gather(Path("/proc/sys/kernel/random/boot_id").read_text())
    return len(set(boots)) == 1


def fits_in_memory(learners: Learners, nbytes: int) -> bool:
    """Return whether every learner can allocate `nbytes`, with a margin for activations. Collective."""
    sharing = learners.size if on_one_machine(learners) else learners.local_size
    return all(learners.gather(sharing * nbytes <= 0.7 * machine.free_memory()))


def bytes_sent(interfaces: Container[str] | None = None) -> int:
    """Return the bytes that this host has sent to others so far: with headers, ACKs and retransmissions."""
    lines = [line.replace(":", " ").split() for line in Path("/proc/net/dev").read_text().splitlines()[2:]]
    counted = [fields for fields in lines if interfaces is None or fields[0] in interfaces]
    return sum(int(fields[9]) for fields in counted if fields[0] != "lo")


def has_thread(algo: str, nodes: int) -> bool:
    """Return whether an algorithm keeps a thread running, which slows down the local steps beside it too."""
    return algo == "ssgd" or (nodes > 1 and algo != "floor")


def crowded(learners: Learners) -> bool:
    """Return whether a node has more learners than cores, so that spinning would slow down others. Collective."""
    cores = len(frozenset().union(*learners.gather_on_node(os.sched_getaffinity(0))))
    return bool(max(learners.gather(learners.local_size - cores)) > 0)
