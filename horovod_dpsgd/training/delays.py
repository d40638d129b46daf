"""Slow learners on purpose, to test an algorithm: one learner by a factor, all learners by random delays."""

import math
import time

import torch

from horovod_dpsgd.job.seeds import seed_for

RESOLUTION = 53  # bits of a double


def random_delay(seed: int, rank: int, step: int) -> float:
    """Draw from the exponential distribution of mean 1. (seed, rank, step) gives the same number everywhere."""
    uniform = (seed_for("jitter", seed, rank, step) >> (63 - RESOLUTION)) / 2**RESOLUTION
    return -math.log1p(-uniform)


def delay(factor: float, jitter: float, seed: int, rank: int, step: int) -> float:
    """Return how long a learner sleeps at `step`, as a multiple of a step's computing time.

    A step then takes factor x (1 + jitter x E) times as long, where E is exponential with mean 1.
    """
    late = jitter * random_delay(seed, rank, step) if jitter else 0.0
    return factor * (1 + late) - 1


class Stopwatch:
    """Measures how long the last `with stopwatch:` block computed.

    On a CPU it is the thread's own time: wall time, and so the delays, would grow while others use the core. On a GPU
    it is the stream's time, and the host waits for the stream only when `seconds` is read.
    """

    def __init__(self, device: str) -> None:
        self._events = [torch.cuda.Event(enable_timing=True) for _ in range(2)] if device == "cuda" else []
        self._moments = [0.0, 0.0]
        self._used = False

    def __enter__(self) -> None:
        self._note(0)

    def __exit__(self, *_: object) -> None:
        self._note(1)
        self._used = True

    def _note(self, index: int) -> None:
        if self._events:
            self._events[index].record()
        else:
            self._moments[index] = time.thread_time()

    @property
    def seconds(self) -> float:
        """The time of the last block; 0 before the first."""
        if not self._events or not self._used:
            return self._moments[1] - self._moments[0]
        begun, ended = self._events
        ended.synchronize()
        return begun.elapsed_time(ended) / 1e3
