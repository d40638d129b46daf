"""Report the results of the search: a table, a paragraph, and headroom.json."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

import numpy as np

from horovod_dpsgd.headroom.judgement import end_loss
from horovod_dpsgd.headroom.probe import ALGORITHMS, Probe
from horovod_dpsgd.headroom.search import Boundary, helps
from horovod_dpsgd.report import table
from horovod_dpsgd.system.files import write_json

HEADROOM = "headroom.json"
WHAT = {
    "lr": "largest learning rate",
    "batch": "largest global batch (the learning rate grows with it)",
    "warmup": "shortest warm-up in steps (1 is none)",
}
HELPS = {
    "yes": "DPSGD would help: at one setting every seed is stable with DPSGD, and every seed fails with SSGD.",
    "perhaps": "DPSGD may help: its limit looks higher, but seeds disagree. Try more --seeds.",
    "no": "These runs do not show that DPSGD would help: its limit is no higher than SSGD's.",
    "hurts": "DPSGD would not help: at one setting every seed fails with DPSGD, and every seed is stable with SSGD.",
}


def rungs_table(probe: Probe) -> str:
    """Return a table with a line for each algorithm and rung tried."""
    lines = []
    for algo in ALGORITHMS:
        for rung, runs in sorted(probe.seen[algo].items()):
            losses = [[end_loss(run) for run in runs], [run.heldout_loss for run in runs]]
            cells = [table.median_and_range(values, 3) for values in losses]
            stable = f"{sum(probe.stable(algo, rung))} of {len(runs)}"
            lines.append([algo.upper(), str(probe.ladder[rung]), stable, *cells])
    return table.markdown(["algorithm", probe.request.over, "stable", "training loss", "held-out loss"], lines)


def paragraph(probe: Probe) -> str:
    seeds = len(probe.seeds)
    # If a share p of all seeds fails, n of n seeds are stable with probability (1 - p)^n
    may_fail = 100 * (1 - 0.05 ** (1 / seeds))
    limits = ", ".join(f"{_limit(probe, b)} under {algo.upper()}" for algo, b in probe.boundaries.items())
    return " ".join(
        [
            f"The {WHAT[probe.request.over]} that is stable with all {seeds} seeds: {limits}.",
            HELPS[helps(**probe.boundaries)],
            _lowest_losses(probe),
            f"How sure is this? Limits are known to a factor of {probe.request.factor:g} at best. Where {seeds} of "
            f"{seeds} seeds are stable, up to {may_fail:.0f} % of all seeds may still fail (95 % confidence).",
            f"Runs of {probe.steps} steps that hold the peak rate do not show what happens later (divergence after "
            "more steps, the decay of the rate), nor how well the result generalizes: stay one value inside a limit, "
            "or confirm it by a full run.",
        ]
    )


def _limit(probe: Probe, b: Boundary) -> str:
    """Return for instance "2 (4 fails)"."""
    value = {None: "none"} | {number: str(rung) for number, rung in probe.ladder.items()}
    if b.fails is None:
        return f"{value[b.stable]} (up to {value[max(probe.ladder)]}, the last tried, not every seed fails)"
    disagree = b.fails > (min(probe.ladder) - 1 if b.stable is None else b.stable) + 1
    return f"{value[b.stable]} ({value[b.fails]} fails{', between them seeds disagree' if disagree else ''})"


def _lowest_losses(probe: Probe) -> str:
    """Return a sentence with each algorithm's lowest median loss over seeds, at rungs where all runs were stable."""
    best = {}
    for algo, seen in probe.seen.items():
        stable = [rung for rung in seen if all(probe.stable(algo, rung))]
        losses = [(float(np.median([run.heldout_loss for run in seen[rung]])), probe.ladder[rung]) for rung in stable]
        if not losses:
            return (
                f"With {algo.upper()} no setting was stable: {probe.steps} --steps are too few to learn, or all fail."
            )
        best[algo] = min(losses)
    words = ", ".join(f"{loss:.3g} under {algo.upper()} at {rung}" for algo, (loss, rung) in best.items())
    no_lower = "; in these runs DPSGD does not reach a lower loss" if best["dpsgd"][0] >= best["ssgd"][0] else ""
    return f"Lowest held-out loss: {words}{no_lower}."


def write(probe: Probe) -> None:
    """Write headroom.json. A limit is null if no value tried was stable, or none failed."""
    of_pilot = ("task", "model", "data", "learners", "global_batch", "lr", "chance_loss", "versions", "hosts", "git")
    values = {key: value for key, value in asdict(probe.request).items() if key != "output"}
    values |= {key: probe.pilot.result[key] for key in of_pilot}
    values |= {"steps": probe.steps, "warmup": probe.recipe.warmup, "seeds": probe.seeds}
    values |= {"dpsgd_helps": helps(**probe.boundaries), "verdict": paragraph(probe)}
    values["algorithms"] = {algo: _limits_and_rungs(probe, algo) for algo in ALGORITHMS}
    write_json(probe.request.output / HEADROOM, values)


def _limits_and_rungs(probe: Probe, algo: str) -> dict[str, Any]:
    value = {None: None} | {number: rung.value for number, rung in probe.ladder.items()}
    rungs = [
        {
            "value": value[rung],
            "seeds": [run.result["seed"] for run in runs],
            "stable": probe.stable(algo, rung),
            "train_loss": [end_loss(run) for run in runs],
            "heldout_loss": [run.heldout_loss for run in runs],
        }
        for rung, runs in sorted(probe.seen[algo].items())
    ]
    return {
        "stable": value[probe.boundaries[algo].stable],
        "fails": value[probe.boundaries[algo].fails],
        "rungs": rungs,
    }
