"""Summarize the short runs of a script as a table, and recommend whether to use DPSGD."""

import math
import textwrap
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from statistics import median
from typing import Any

import numpy as np

from horovod_dpsgd.headroom.jobs import ALGORITHMS
from horovod_dpsgd.headroom.judgement import LAST, Outcome
from horovod_dpsgd.headroom.search import Search, helps
from horovod_dpsgd.system.files import write_json
from horovod_dpsgd.terminal.progress import show

HEADROOM = "headroom.json"
NOTICEABLE = 0.02  # of the loss: smaller differences say little after so few steps
FASTER = 1.1  # times as many steps per second
PHRASES = {  # by --over: the setting, a harder one, and its limit
    "lr": ("learning rate", "larger learning rate", "largest stable learning rate"),
    "batch": ("batch size", "larger batch size", "largest stable global batch"),
    "warmup": ("warm-up", "shorter warm-up", "shortest stable warm-up (1 step is none)"),
}


@dataclass(frozen=True)
class Findings:
    """What the runs have shown, for the advice.

    Attributes:
        limits: Whether DPSGD's stability limit is higher (`search.helps`).
        learns: Whether any run has learned something.
        trains: Whether SSGD and DPSGD train at the script's own setting.
        loss: DPSGD's change of the loss there, as a fraction of it; 0 within the noise.
        speed: DPSGD's steps per second, divided by SSGD's; 1 unless all runs agree which is faster, and None if the
            runs do not compare speeds fairly.
    """

    limits: str
    learns: bool
    trains: tuple[bool, bool]
    loss: float = 0.0
    speed: float | None = None


def advice(seen: Findings, over: str = "lr") -> tuple[str, str]:
    """Return "take", "try" or "leave", and the reason in a sentence or two."""
    ssgd, dpsgd = seen.trains
    setting, harder, _ = PHRASES[over]
    if not seen.learns:
        return "try", (
            "No run's loss has fallen: increase --steps, and check the logs. A loss that is not "
            "meant to fall, such as a GAN's, can only be judged by full runs."
        )
    if dpsgd and not ssgd:
        return "take", f"Use DPSGD: at the {setting} of your script it trains, and SSGD does not."
    if ssgd and not dpsgd:
        return "leave", f"Do not use DPSGD: at the {setting} of your script SSGD trains, and DPSGD does not."
    if not ssgd:
        more = f" DPSGD is stable with a {harder} than SSGD." if seen.limits == "yes" else ""
        return "try", f"Neither trains your script as it is. Try a lower learning rate or a longer warm-up.{more}"
    is_worse = seen.loss > NOTICEABLE
    is_faster = seen.speed is not None and seen.speed >= FASTER
    if seen.limits == "yes":
        return "try", (
            f"Try DPSGD if you want a {harder}: it trains at one where SSGD fails. At your current {setting} "
            "you do not need it."
        )
    if is_faster and not is_worse:
        return "take", "Use DPSGD for its speed: it runs more steps per second, and learns as much per step."
    if is_faster:
        return "try", "Try DPSGD for its speed, in full runs: it runs more steps per second, but learns less in each."
    if seen.loss < -NOTICEABLE:
        return "try", "Try DPSGD in full runs: its loss was lower after the same number of steps."
    if seen.limits == "perhaps":
        return "try", f"DPSGD may allow a {harder}, but runs disagree: try more --seeds, or a smaller --factor."
    no_faster = "" if seen.speed is None else ", and is no faster"
    return "leave", f"Do not use DPSGD: here it does not allow a {harder}{no_faster}."


def give(search: Search) -> None:
    """Print the answer, and write headroom.json."""
    runs = search.runs
    seen = _findings(search)
    verdict, reason = advice(seen, runs.options.over)
    for algo in ALGORITHMS:  # the cause may be a fault of the script
        last_line = next((run.gave_up for run in search.seen[algo][0].values() if run.gave_up), None)
        if last_line:
            reason += f' At your learning rate a run of {algo.upper()} stopped with "{last_line}".'
    paragraph = f"{reason} {_certainty(search, asks_to_act=seen.learns and verdict != 'leave')}"
    values = asdict(runs.options) | runs.facts
    values |= {
        "command": runs.options.command(),
        "steps": runs.steps,
        "seeds": runs.seeds,
        "advice": verdict,
        "reason": paragraph,
        "remarks": runs.remarks(),
        "dpsgd_helps": seen.limits,
        "loss_change": seen.loss,
        "speed": seen.speed,
        "steps_a_second": {algo: _speeds(search, algo) for algo in ALGORITHMS},
        "algorithms": {algo: _every_run(search, algo) for algo in ALGORITHMS},
    }
    file = values.pop("output") / HEADROOM
    write_json(file, values)
    show("\n\n".join([f"\n{_table(search)}", textwrap.fill(paragraph, 100), *runs.remarks(), f"Written: {file}"]))


def _findings(search: Search) -> Findings:
    ssgd, dpsgd = (all(search.stable(algo, 0)) for algo in ALGORITHMS)
    learns = any(any(search.stable(algo, rung)) for algo in ALGORITHMS for rung in search.seen[algo])
    loss = change(search.seen["ssgd"][0], search.seen["dpsgd"][0])
    return Findings(helps(**search.boundaries), learns, (ssgd, dpsgd), loss, _speed(search))


def change(ssgd: Mapping[int, Outcome], dpsgd: Mapping[int, Outcome]) -> float:
    """Return how much higher DPSGD's end loss is, as a fraction of SSGD's; 0 if the steps differ by more than that.

    Runs of one seed have the same batches at each step, so losses are compared step by step.
    """
    pairs = [(a, b) for seed, a in ssgd.items() if (b := dpsgd.get(seed)) and math.isfinite(a.end_loss + b.end_loss)]
    last = [np.array([a.losses, b.losses])[:, int((1 - LAST) * len(a.losses)) :] for a, b in pairs]
    if not last:
        return 0.0
    first, second = np.concatenate(last, axis=1)
    difference = second - first
    size = abs(np.mean(first))
    noise = 2 * np.std(difference) / math.sqrt(len(difference))
    mean = float(np.mean(difference))
    return mean / float(size) if math.isfinite(mean) and size and abs(mean) > noise else 0.0


def _speeds(search: Search, algo: str) -> list[float]:
    """Return the steps per second of each run that was timed: they do not depend on the learning rate."""
    return [1 / run.step_seconds for runs in search.seen[algo].values() for run in runs.values() if run.step_seconds]


def _speed(search: Search) -> float | None:
    ssgd, dpsgd = (_speeds(search, algo) for algo in ALGORITHMS)
    if not (search.runs.is_speed_comparable and ssgd and dpsgd):
        return None
    differ = min(dpsgd) > max(ssgd) or max(dpsgd) < min(ssgd)
    return median(dpsgd) / median(ssgd) if differ else 1.0


def _certainty(search: Search, asks_to_act: bool) -> str:
    runs = search.runs
    seeds = len(search.runs.seeds)
    basis = f"This is based on {runs.steps} steps per run, values {runs.options.factor:g} times apart, and"
    if seeds == 1:
        again = " One seed may mislead: repeat with three, and without --quick, before you act on it."
        return f"{basis} 1 seed.{again if asks_to_act else ''}"
    may_fail = 100 * (1 - 0.05 ** (1 / seeds))  # if a share p of all seeds fails, n of n are stable with (1 - p)^n
    return f"{basis} {seeds} seeds. Where all are stable, up to {may_fail:.0f} % of others may fail (95 % confidence)."


def _table(search: Search) -> str:
    ssgd, dpsgd = (_column(search, algo) for algo in ALGORITHMS)
    rows = [(name, ssgd.get(name, "-"), dpsgd.get(name, "-")) for name in ssgd | dpsgd]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join("  ".join(map(str.ljust, row, widths, strict=True)).rstrip() for row in rows)


def _column(search: Search, algo: str) -> dict[str, str]:
    """Return an algorithm's cells, by the names of their rows. Losses are medians over seeds."""
    seen = search.seen[algo]
    limit = search.boundaries[algo]
    at = {rung: f"{value:g}" for rung, value in search.runs.values.items()}
    stable = f"none from {at[min(at)]}" if limit.stable is None else at[limit.stable]
    fails = "no limit found" if limit.fails is None else f"{at[limit.fails]} fails"
    training = {rung: median(run.end_loss for run in runs.values()) for rung, runs in seen.items()}
    heldout = {rung: median(run.heldout_loss for run in runs.values()) for rung, runs in seen.items()}
    cells = {"": algo.upper(), PHRASES[search.runs.options.over][2]: f"{stable} ({fails})"}
    cells[f"training loss at yours, {at[0]}"] = f"{training[0]:.4g}"
    for name, losses in (("training", training), ("held-out", heldout)):
        rungs = [rung for rung in seen if all(search.stable(algo, rung)) and math.isfinite(losses[rung])]
        if rungs:
            best = min(rungs, key=losses.__getitem__)
            cells[f"lowest {name} loss"] = f"{losses[best]:.4g} at {at[best]}"
    speeds = _speeds(search, algo)
    if speeds:
        cells["steps per second"] = f"{median(speeds):.3g}"
    return cells


def _every_run(search: Search, algo: str) -> dict[str, Any]:
    """Return an algorithm's limits and runs. A limit is None if no value tried was stable, or none failed."""
    rungs = [
        {
            "value": search.runs.values[rung],
            "seeds": list(runs),
            "stable": search.stable(algo, rung),
            "train_loss": [run.end_loss for run in runs.values()],
            "heldout_loss": [run.heldout_loss for run in runs.values()],
            "gave_up": [run.gave_up for run in runs.values()],
        }
        for rung, runs in sorted(search.seen[algo].items())
    ]
    limits = {name: search.runs.values.get(rung) for name, rung in asdict(search.boundaries[algo]).items()}
    return limits | {"rungs": rungs}
