"""Short runs of any training script that has `DecentralizedOptimizer` in it, by SSGD and by DPSGD.

The script is started as it is. What a run is to do stands in its environment, and `horovod_dpsgd.trial` does it there.
"""

from __future__ import annotations

import json
import math
import shlex
import time
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path
from statistics import median
from typing import Any

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.headroom import jobs
from horovod_dpsgd.headroom.jobs import Request, say
from horovod_dpsgd.headroom.judgement import LAST, has_learnt, is_stable_beside, median_between
from horovod_dpsgd.headroom.limits import ALGORITHMS, Limits
from horovod_dpsgd.script.optimizer import ALGO
from horovod_dpsgd.system.files import sha256, write_json
from horovod_dpsgd.trial import WISH, Wish

FIRST = "dpsgd"  # whose runs show whether learners have unequal numbers of batches, which SSGD under DDP must know
STEPS = 100  # by default, or LONGER times that, and again
LONGER = (4, 2)  # the first for which a run's steps take no more than SECONDS
SECONDS = 60.0
FEWEST = 20  # from which anything can be said


@dataclass(frozen=True)
class Outcome:
    """What a run has shown. known: what the script's learners have written. gave_up: the last line of one that failed.

    losses: the mean over learners, by step.
    """

    seed: int
    known: dict[str, Any]
    gave_up: str | None = None

    @property
    def losses(self) -> list[float]:
        return [math.nan if loss is None else loss for loss in self.known["losses"]]

    @property
    def is_complete(self) -> bool:
        return "step_seconds" in self.known

    @property
    def is_warming_up(self) -> bool:
        """Whether the script still raised the rate when the run ended."""
        rates = self.known["rates"]
        return bool(rates[-1] == max(rates) > 1.01 * rates[len(rates) // 2])

    @property
    def end_loss(self) -> float:
        return math.inf if self.gave_up is not None else median_between(self.losses, 1 - LAST, 1)


class Trials(Limits[Outcome]):
    """Finds the largest stable multiple of the script's learning rates.

    steps: of a run. rate: the largest that the script sets in these steps. Raises UserError if the script takes no step
    of `DecentralizedOptimizer`, or fails with its own rate; and if `request.output` has the runs of another one.
    """

    def __init__(self, request: Request) -> None:
        self.request = request
        options = {"script": request.script, "launcher": request.launcher, "arguments": list(request.arguments)}
        jobs.claim(request.output, options | {"steps": request.steps, "sha256": sha256(Path(request.script))})
        super().__init__(list(range(request.seeds)))
        self.steps = request.steps or STEPS
        self.is_uneven = True
        self.first = self._first()
        self.is_uneven = self.first.known["joins"]
        self.rate = max(self.first.known["rates"])
        self.find()
        for seed in self.seeds:  # the losses there are compared, too
            for algo in ALGORITHMS:
                self._judge(algo, 0, seed)

    def _first(self) -> Outcome:
        """Make the first run, with the script's own rate, and choose the steps of all by it.

        They are as many as the script takes, or as it needs to learn something after its warm-up.
        """
        first = self.make(FIRST, 0, 0)[1]
        _check(first)
        while first.gave_up is None and self.request.steps is None and (times := _times_longer(first)):
            self.steps *= times
            say(f"that was too short to learn something: all runs get {self.steps} steps")
            first = self.make(FIRST, 0, 0)[1]
        if first.gave_up is not None or first.is_complete:
            return first
        self.steps = len(first.losses)
        if self.steps < FEWEST:
            raise UserError(f"the script ends after {self.steps} steps, and {FEWEST} are needed to judge it")
        say(f"the script ends after {self.steps} steps, and so do all runs")
        return self.make(FIRST, 0, 0)[1]

    def rungs(self) -> range:
        return range(-self.request.rungs, self.request.rungs + 1)

    def rate_at(self, rung: int) -> str:
        return f"{self.rate * self.scale(rung):.3g}"

    def scale(self, rung: int) -> float:
        return float(self.request.factor**rung)

    def seed_of(self, run: Outcome) -> int:
        return run.seed

    def end_loss(self, run: Outcome) -> float:
        return run.end_loss

    def is_stable(self, algo: str, rung: int, run: Outcome) -> bool:
        if run.gave_up is not None:
            return False
        easier = [runs for seen in self.seen.values() for at, runs in seen.items() if at <= rung and runs]
        best = min((median(outcome.end_loss for outcome in runs) for runs in easier), default=math.inf)
        return is_stable_beside(run.losses, best)

    def make(self, algo: str, rung: int, seed: int) -> tuple[str, Outcome, float]:
        name = f"{algo}-x{self.scale(rung):.4g}-seed{seed}-steps{self.steps}"
        file, log = (self.request.output / f"{name}.{kind}" for kind in ("json", "log"))
        if file.exists():
            return name, Outcome(seed, **json.loads(file.read_text())), 0.0
        say(f"{name} ...")
        began = time.monotonic()
        outcome = self._run(algo, rung, seed, file.with_suffix(".seen"), log)
        write_json(file, {"known": outcome.known, "gave_up": outcome.gave_up})
        return name, outcome, time.monotonic() - began

    def _run(self, algo: str, rung: int, seed: int, seen: Path, log: Path) -> Outcome:
        for old in _written(seen):
            old.unlink()
        wish = Wish(self.steps, self.scale(rung), seed, str(seen.absolute()), self.is_uneven)
        status = jobs.run(command(self.request), log, {ALGO: algo, WISH: str(wish)})
        known = [json.loads(file.read_text()) for file in _written(seen)]
        for file in _written(seen):
            file.unlink()
        complete = next((facts for facts in known if "step_seconds" in facts), None)
        if complete is not None:
            return Outcome(seed, complete)  # whatever the script or its launcher made of the end
        longest = max(known, key=lambda facts: len(facts["losses"]), default=None)
        if longest is None or not longest["losses"]:
            if status:
                jobs.fail(status, log)
            raise UserError(f"the script has taken no step of DecentralizedOptimizer; {log} has what it said")
        is_first = not any(self.seen[FIRST].values())
        if not status and is_first:
            return Outcome(seed, longest)
        if is_first and _looks_healthy(longest["losses"]):
            jobs.fail(status, log)
        return Outcome(seed, longest, gave_up=_last_words(log) or f"status {status}")


def _check(first: Outcome) -> None:
    """Raise UserError if a script's first run shows that there is nothing to compare."""
    if first.known["learners"] == 1:
        raise UserError("the launcher starts a single learner: there is nobody to average with")
    if not max(first.known["rates"]):
        raise UserError("the optimizer has no learning rate, or chooses it itself: there is none to vary")
    if all(loss is None for loss in first.known["losses"]):
        raise UserError("no loss was seen: the script calls backward() on no single number, or it was never finite")


def _times_longer(first: Outcome) -> int:
    """Return how many times longer the runs are to be, since this one has shown too little; 0: no longer."""
    has_more_steps = first.is_complete
    if not has_more_steps or not (first.is_warming_up or not has_learnt(first.losses)):
        return 0
    seconds = len(first.losses) * first.known["step_seconds"]
    return next((times for times in LONGER if times * seconds <= SECONDS), 0)


def command(request: Request) -> list[str]:
    return [*request.started(), *request.arguments]


def dry_run(request: Request) -> str:
    """Return the command of the first run, as one would type it."""
    wish = Wish(request.steps or STEPS, 1.0, 0, str((request.output / "NAME.seen").absolute()))
    return f"{ALGO}={FIRST} {WISH}={shlex.quote(str(wish))} {shlex.join(command(request))}"


def _written(seen: Path) -> list[Path]:
    """Return what learners have written: one file, or those of single learners if the script ended too early."""
    return sorted(seen.parent.glob(f"{seen.name}*"))


def _last_words(log: Path) -> str:
    """Return the last line that the script has printed, or "". torchrun adds a report of its own."""
    lines = log.read_text(errors="replace").splitlines()
    printed = takewhile(lambda line: "torch/distributed/elastic/" not in line, lines)
    return next((line.strip() for line in reversed(list(printed)) if line.strip()), "")


def _looks_healthy(losses: Sequence[float | None]) -> bool:
    """Return whether a run that failed was still learning: then something else is wrong with the script."""
    last = losses[-1]
    return last is not None and losses[0] is not None and last <= losses[0]
