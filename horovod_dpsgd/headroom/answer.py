"""Would DPSGD help in this script? The answer to short runs of it: a few numbers, and a paragraph."""

from __future__ import annotations

import math
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np

from horovod_dpsgd.headroom.judgement import LAST
from horovod_dpsgd.headroom.limits import ALGORITHMS
from horovod_dpsgd.headroom.search import Boundary, helps
from horovod_dpsgd.headroom.trials import Outcome, Trials, command
from horovod_dpsgd.script.optimizer import ALGO
from horovod_dpsgd.system.files import write_json

HEADROOM = "headroom.json"
NOTICEABLE = 0.02  # of the loss: smaller differences say little after so few steps
FASTER = 1.1  # times as many steps a second


@dataclass(frozen=True)
class Seen:
    """What the runs have shown, for the advice.

    limits: whether DPSGD's is higher (`search.helps`). learns: whether any run has learnt something.
    trains: whether SSGD and DPSGD train at the script's own rate.
    loss: DPSGD's change of the loss there, as a fraction of it; 0 within the noise.
    speed: DPSGD's steps a second, divided by SSGD's; 1 unless all runs agree which is faster, and None if SSGD was
        slower than it need be.
    """

    limits: str
    learns: bool
    trains: tuple[bool, bool]
    loss: float = 0.0
    speed: float | None = None


def advice(seen: Seen) -> tuple[str, str]:
    """Return "take", "try" or "leave", and the reason in a sentence or two."""
    ssgd, dpsgd = seen.trains
    if not seen.learns:
        return "try", (
            "No run's loss has fallen, at any rate: give more --steps, and look into the logs. Of a loss that is not "
            "meant to fall, as a GAN's, only full runs can tell."
        )
    if dpsgd and not ssgd:
        return "take", "Take DPSGD: at the rate of your script it trains, and SSGD does not."
    if ssgd and not dpsgd:
        return "leave", "Do not take DPSGD: at the rate of your script SSGD trains, and DPSGD does not."
    if not ssgd:
        more = " DPSGD stands a larger one than SSGD." if seen.limits == "yes" else ""
        return "try", f"Neither trains at the rate of your script. Try a smaller rate or a longer warm-up first.{more}"
    is_worse, is_faster = seen.loss > NOTICEABLE, seen.speed is not None and seen.speed >= FASTER
    if seen.limits == "yes":
        return "try", (
            "Try DPSGD if you want a larger rate, as larger batches do: it trains at one where SSGD fails. At the rate "
            "that you have there is no need for it."
        )
    if is_faster and not is_worse:
        return "take", "Take DPSGD for its speed: it takes more steps a second, and each is worth as much."
    if is_faster:
        return "try", "Try DPSGD for its speed, by full runs: it takes more steps a second, but learns less in each."
    if seen.loss < -NOTICEABLE:
        return "try", "Try DPSGD by full runs: in the same number of steps its loss came out lower."
    if seen.limits == "perhaps":
        return "try", "DPSGD may stand a larger rate, but runs disagree: try more --seeds, or a smaller --factor."
    no_faster = "" if seen.speed is None else ", and is no faster"
    return "leave", f"Do not take DPSGD: here it stands no larger rate{no_faster}."


def look_at(trials: Trials) -> Seen:
    runs = {algo: trials.seen[algo][0] for algo in ALGORITHMS}
    ssgd, dpsgd = (all(trials.stable(algo, 0)) for algo in ALGORITHMS)
    learns = any(any(trials.stable(algo, rung)) for algo in ALGORITHMS for rung in trials.seen[algo])
    return Seen(helps(**trials.boundaries), learns, (ssgd, dpsgd), change(runs["ssgd"], runs["dpsgd"]), _speed(trials))


def change(ssgd: Sequence[Outcome], dpsgd: Sequence[Outcome]) -> float:
    """Return how much higher DPSGD's end loss is, as a fraction of SSGD's; 0 if the steps differ by more than that.

    Both have the same batches at each step, so losses are compared step by step.
    """
    pairs = [(a, b) for a in ssgd for b in dpsgd if a.seed == b.seed and a.gave_up is b.gave_up is None]
    last = [np.array([a.losses, b.losses])[:, int((1 - LAST) * len(a.losses)) :] for a, b in pairs]
    if not last:
        return 0.0
    first, second = np.concatenate(last, axis=1)
    difference, size = second - first, abs(np.mean(first))
    noise = 2 * np.std(difference) / math.sqrt(len(difference))
    mean = float(np.mean(difference))
    return mean / float(size) if math.isfinite(mean) and size and abs(mean) > noise else 0.0


def speeds(trials: Trials, algo: str) -> list[float]:
    """Return the steps a second of each run: the rate does not matter for them."""
    runs = [run for runs in trials.seen[algo].values() for run in runs if run.is_complete]
    return [1 / run.known["step_seconds"] for run in runs] or [math.nan]


def _speed(trials: Trials) -> float | None:
    if not _is_overlapped(trials):
        return None
    ssgd, dpsgd = (speeds(trials, algo) for algo in ALGORITHMS)
    differ = min(dpsgd) > max(ssgd) or max(dpsgd) < min(ssgd)
    return median(dpsgd) / median(ssgd) if differ else 1.0


def _is_overlapped(trials: Trials) -> bool:
    """Return whether SSGD sent its gradients during the backward pass, as it does wherever speed counts."""
    return all(run.known["overlapped"] for run in trials.seen["ssgd"][0])


def numbers(trials: Trials) -> list[list[str]]:
    """Return the rows of the table that decides."""
    base = [trials.seen[algo][0] for algo in ALGORITHMS]
    return [
        ["", *(algo.upper() for algo in ALGORITHMS)],
        ["largest stable learning rate", *(_limit(trials, trials.boundaries[algo]) for algo in ALGORITHMS)],
        [f"training loss at yours, {trials.rate_at(0)}", *(f"{median(r.end_loss for r in runs):.4g}" for runs in base)],
        ["lowest training loss", *(_lowest(trials, algo) for algo in ALGORITHMS)],
        ["steps a second", *(f"{median(speeds(trials, algo)):.3g}" for algo in ALGORITHMS)],
    ]


def _lowest(trials: Trials, algo: str) -> str:
    """Return for instance "0.25 at 0.4"."""
    losses = {rung: median(run.end_loss for run in runs) for rung, runs in trials.seen[algo].items()}
    rung = min(losses, key=losses.__getitem__)
    return f"{losses[rung]:.4g} at {trials.rate_at(rung)}"


def _limit(trials: Trials, b: Boundary) -> str:
    stable = f"none from {trials.rate_at(min(trials.rungs()))}" if b.stable is None else trials.rate_at(b.stable)
    return f"{stable} (no limit found)" if b.fails is None else f"{stable} ({trials.rate_at(b.fails)} fails)"


def aligned(rows: Sequence[Sequence[str]]) -> str:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join("  ".join(map(str.ljust, row, widths)).rstrip() for row in rows)


def paragraph(trials: Trials) -> str:
    seen, seeds = look_at(trials), len(trials.seeds)
    verdict, reason = advice(seen)
    words = [
        reason,
        f"This rests on {trials.steps} steps a run, rates {trials.request.factor:g} times apart, and "
        f"{seeds} seed{'s' * (seeds > 1)} at the limits.",
    ]
    if seeds == 1 and seen.learns and verdict != "leave":
        words.append("One seed may be chance: ask again with three, and without --quick, before you act on it.")
    if trials.first.is_warming_up:
        words.append(
            "The script still raised its rate when the runs ended, so these are rates of its warm-up: give more "
            "--steps than that has."
        )
    if not _is_overlapped(trials):
        words.append(
            "SSGD's gradients were sent after the backward pass: under DistributedDataParallel, or by Horovod, SSGD "
            "would be faster."
        )
    return " ".join(words)


def full_runs(trials: Trials) -> str:
    """Return the commands that train to the end by either."""
    words = shlex.join(command(trials.request))
    return f"To be sure, compare full runs of both:\n  {ALGO}=ssgd {words}\n  {words}"


def write(trials: Trials) -> None:
    """Write headroom.json, with every run."""
    runs = {
        algo: [
            {
                "rate": trials.rate * trials.scale(rung),
                "seeds": [run.seed for run in runs],
                "stable": trials.stable(algo, rung),
                "train_loss": [run.end_loss for run in runs],
                "gave_up": [run.gave_up for run in runs],
            }
            for rung, runs in sorted(trials.seen[algo].items())
        ]
        for algo in ALGORITHMS
    }
    seen = look_at(trials)
    values: dict[str, Any] = {
        "command": shlex.join(command(trials.request)), "learners": trials.first.known["learners"],
        "steps": trials.steps, "lr": trials.rate, "verdict": advice(seen)[0], "reason": paragraph(trials),
        "dpsgd_helps": seen.limits, "loss_change": seen.loss, "speed": seen.speed,
        "steps_a_second": {algo: speeds(trials, algo) for algo in ALGORITHMS}, "algorithms": runs,
    }  # fmt: skip
    write_json(trials.request.output / Path(HEADROOM), values)
