"""Search for the rung at which stability ends. Rungs are integers: 0 is the start, and larger ones are harder."""

import math
from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from statistics import fmean

from horovod_dpsgd.headroom.jobs import ALGORITHMS, ShortRuns, say
from horovod_dpsgd.headroom.judgement import Outcome, is_stable

Judge = Callable[[int, int], bool]  # (rung, seed) -> whether this run is stable


@dataclass(frozen=True)
class Boundary:
    """The rungs between which stability ends.

    All rungs between the two were tried. At these, seeds disagree or results are out of order.

    Attributes:
        stable: The hardest rung with all seeds stable, below every rung at which a run failed; None if there is none.
        fails: The easiest rung with all seeds failing, above every rung at which a run was stable; None if there is
            none.
    """

    stable: int | None
    fails: int | None


class Search:
    """Finds the limits of both algorithms.

    Attributes:
        boundaries: The limits, by algorithm.
        seen: The outcomes, by algorithm, rung and seed.
    """

    def __init__(self, runs: ShortRuns) -> None:
        self.runs = runs
        self.seen: dict[str, dict[int, dict[int, Outcome]]] = {algo: {} for algo in ALGORITHMS}
        self.boundaries: dict[str, Boundary] = {}
        runs.prepare()
        made = -1
        while made != (made := sum(map(self._made, ALGORITHMS))):  # a new run may change whether others are stable
            for algo in ALGORITHMS:
                judge = partial(self._judge, algo)
                self.boundaries[algo] = find_boundary(judge, runs.seeds, min(runs.values), max(runs.values))
                for seed in runs.seeds:  # the losses at the script's own setting are compared, too
                    judge(0, seed)

    def stable(self, algo: str, rung: int) -> list[bool]:
        """Return whether each run at this rung is stable, in the order of `seen`."""
        return [self._judge(algo, rung, seed) for seed in self.seen[algo][rung]]

    def _judge(self, algo: str, rung: int, seed: int) -> bool:
        runs = self.seen[algo].setdefault(rung, {})
        is_new = seed not in runs
        if is_new:
            runs[seed] = self.runs.outcome(algo, rung, seed)
        run = runs[seed]
        stable = is_stable(run, rung, *([self.seen[algo]] if self.runs.has_recipe else self.seen.values()))
        if is_new:
            end = run.gave_up or f"training loss {run.end_loss:.3g}"
            say(f"{self.runs.name(algo, rung, seed)}: {'stable' if stable else 'not stable'}, {end}{self._time_left()}")
        return stable

    def _made(self, algo: str) -> int:
        return sum(map(len, self.seen[algo].values()))

    def _time_left(self) -> str:
        """Estimate a likely range for the remaining runs and minutes, from the mean duration so far."""
        made = [self._made(algo) for algo in ALGORITHMS if algo not in self.boundaries]  # by unfinished searches
        if not self.runs.seconds or not made:
            return ""
        mean = fmean(self.runs.seconds)
        seeds = len(self.runs.seeds)
        fewest, most = (sum(max(0, limit - done) for done in made) for limit in (2 * seeds, 4 * seeds + 4))
        minutes = f"{fewest * mean / 60:.0f} to {most * mean / 60:.0f} minutes"
        return f" ({mean:.0f} s per run; {fewest} to {most} runs left, {minutes})"


def helps(ssgd: Boundary, dpsgd: Boundary) -> str:
    """Return whether DPSGD's limit is higher than SSGD's: "yes", "perhaps", "no", or "hurts" if it is lower."""
    low = [-math.inf if b.stable is None else b.stable for b in (ssgd, dpsgd)]
    high = [math.inf if b.fails is None else b.fails for b in (ssgd, dpsgd)]
    if low[1] >= high[0]:
        return "yes"
    if low[0] >= high[1]:
        return "hurts"
    return "perhaps" if low[1] > low[0] or high[1] > high[0] else "no"


def find_boundary(judge: Judge, seeds: Sequence[int], easiest: int, hardest: int) -> Boundary:
    """Bracket and bisect with the first seed; then move both ends apart until all seeds agree at each.

    easiest <= 0 <= hardest: the ends of the ladder. `judge` may be called several times for the same run.
    """
    stable, fails = _bracket(lambda rung: judge(rung, seeds[0]), easiest, hardest)
    between = range(fails - 1, stable, -1)  # those that fail come first
    fails -= bisect_left(between, True, key=lambda rung: judge(rung, seeds[0]))
    stable = fails - 1
    # Lists, not generators: run all seeds, since the results show how many agree
    while stable >= easiest and not all([judge(stable, seed) for seed in seeds]):
        stable -= 1
    while fails <= hardest and any([judge(fails, seed) for seed in seeds]):
        fails += 1
    return Boundary(stable if stable >= easiest else None, fails if fails <= hardest else None)


def _bracket(is_stable: Callable[[int], bool], easiest: int, hardest: int) -> tuple[int, int]:
    """Return a stable rung and a harder one that fails, found in steps that double.

    If the ladder lacks one of them, the number beyond its end is returned.
    """
    upwards = is_stable(0)
    end = hardest if upwards else easiest
    last = 0
    stride = 1
    while last != end:
        rung = min(last + stride, end) if upwards else max(last - stride, end)
        if is_stable(rung) != upwards:
            return (last, rung) if upwards else (rung, last)
        last = rung
        stride = 2 * stride
    return (last, hardest + 1) if upwards else (easiest - 1, last)
