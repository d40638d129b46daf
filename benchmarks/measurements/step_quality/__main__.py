"""Train a small Llama from scratch with DDP, DPSGD and DiLoCo, and report what a step of each is worth.

    python -m benchmarks.measurements.step_quality --learners 4 --data-dir NOVELS --output runs/step-quality.jsonl

Each method is tuned on shorter runs with a separate seed. DDP then also tries half of its learning rate on longer runs,
and its better run counts. slow_momentum is not tuned: it takes DDP's best settings. Learners are simulated in one
process. Runs that the file already holds are repeated only if the code has changed.

If --learners has several values, --batch applies to the largest, and the others use the same global batch size.
"""

import argparse
import math
import statistics
from dataclasses import replace
from itertools import pairwise, product
from pathlib import Path
from typing import Any

import numpy as np
import torch

from benchmarks.measurements.comparison.runs import TEXT_HELP, find_text
from benchmarks.measurements.step_quality.results import DEFAULT_WIDTH, Results
from benchmarks.measurements.step_quality.training import RunSettings
from benchmarks.measurements.step_quality.tuning import descend
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.report.table import markdown, median_and_range
from horovod_dpsgd.terminal.command_line import OneLineParser, count, exit_on_user_error

PROGRAM = "python -m benchmarks.measurements.step_quality"
NAMES = {
    "ddp": "DDP",
    "dpsgd": "DPSGD, whole weights",
    "compressed": "DPSGD, compression=64",
    "slow-momentum": "DPSGD, compression=64, slow_momentum",
    "diloco": "DiLoCo",
    "at-mean": "compression=64, gradients at the mean weights",
}
GRIDS: dict[str, tuple[Any, ...]] = {
    "lr": (0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064),
    "beta_2": (0.6, 0.8, 0.9, 0.95, 0.99, 0.999, 0.9999),
    "outer_lr": (0.2, 0.4, 0.7, 1.0, 1.4),
    "outer_momentum": (0.2, 0.5, 0.8, 0.9, 0.95),
}
TUNING_SEED = 100
TUNING_LENGTH = 1 / 4
MIN_TUNING_STEPS = 800  # a shorter run mostly shows how soon the model leaves its first plateau
DDP_LENGTHS = (1, 3 / 4, 1 / 2, 1 / 4, 1 / 8, 1 / 16)  # the lengths of DDP's runs, as fractions of the steps


def tuning_steps(run: RunSettings) -> int:
    return max(round(TUNING_LENGTH * run.steps), min(MIN_TUNING_STEPS, run.steps))


def tuned(run: RunSettings, results: Results) -> RunSettings:
    """Return the run with the settings that are best on a shorter run with a separate seed."""
    best = descend(replace(run, seed=TUNING_SEED, steps=tuning_steps(run)), GRIDS, results.loss)
    return replace(best, seed=run.seed, steps=run.steps)


def ddp_candidates(ddp: RunSettings) -> list[RunSettings]:
    """A run that is longer than the tuning runs may need a lower learning rate."""
    return [ddp, replace(ddp, lr=ddp.lr / 2)] if ddp.steps > tuning_steps(ddp) else [ddp]


def worth(loss: float, ddp: RunSettings, results: Results) -> float:
    """Return the percentage of its steps in which DDP reaches `loss`. Beyond `DDP_LENGTHS` it is extrapolated.

    It uses the two neighbouring runs. DDP's curve flattens, so a line through all runs would overstate the percentage.
    Returns NaN if one of the runs has diverged, or if DDP's longer run is no better than its shorter one.
    """
    for lengths in pairwise(DDP_LENGTHS):
        runs = [replace(ddp, steps=max(1, round(length * ddp.steps))) for length in lengths]
        losses = [min(map(results.loss, ddp_candidates(run))) for run in runs]
        if loss <= losses[1]:
            break
    if not (losses[0] < losses[1] and math.isfinite(loss + losses[1])):
        return math.nan
    line = np.polynomial.Polynomial.fit(losses, np.log(lengths), deg=1)
    return 100 * math.exp(line(loss))


def best_table(ddp: RunSettings, args: argparse.Namespace, results: Results) -> str:
    """Return the table of each method at its best settings."""

    def losses(run: RunSettings) -> list[float]:
        return [results.loss(replace(run, seed=seed)) for seed in range(args.seeds)]

    best_ddp = min(ddp_candidates(ddp), key=lambda run: statistics.median(losses(run)))
    rows = [[NAMES["ddp"], "", _settings(best_ddp), median_and_range(losses(best_ddp), 3), ""]]
    for learners, method in product(args.learners, (method for method in args.methods if method != "ddp")):
        run = replace(best_ddp if method == "slow-momentum" else ddp, method=method, learners=learners)
        if method != "slow-momentum":
            run = tuned(replace(run, outer_lr=0.7, outer_momentum=0.5) if method == "diloco" else run, results)
        multiples = [100 / worth(loss, replace(ddp, seed=seed), results) for seed, loss in enumerate(losses(run))]
        cells = median_and_range(losses(run), 3), median_and_range(multiples, 2)
        rows.append([NAMES[method], str(learners), _settings(run), *cells])
    return markdown([f"{ddp.steps} steps", "Learners", "Settings", "Held-out loss", "Times DDP's steps"], rows)


def untuned_table(ddp: RunSettings, args: argparse.Namespace, results: Results) -> str:
    """Return the table of the loss above DDP's in short runs with DDP's settings, for the largest --learners."""
    runs = [replace(ddp, steps=tuning_steps(ddp), seed=seed) for seed in range(args.seeds)]
    learners = max(args.learners)
    rows = []
    for method in ("compressed", "slow-momentum"):
        gaps = [results.loss(replace(run, method=method, learners=learners)) - results.loss(run) for run in runs]
        rows.append([NAMES[method], str(learners), _settings(ddp), median_and_range(gaps, 3)])
    return markdown([f"{tuning_steps(ddp)} steps", "Learners", "DDP's settings", "Loss above DDP's"], rows)


def _settings(run: RunSettings) -> str:
    return ", ".join(f"{key} {getattr(run, key)}" for key in GRIDS if getattr(run, key))


def compare(args: argparse.Namespace) -> str:
    results = Results(find_text(args.data_dir), args.output, args.reuse_older)
    batch = max(args.learners) * args.batch
    steps = args.steps or results.task.samples // batch
    if steps * batch > results.task.samples:
        raise UserError(f"the text has only {results.task.samples // batch} batches: reduce --steps")
    ddp = tuned(RunSettings("ddp", 1, args.width, batch, steps, seed=0, lr=0.004, beta_2=0.99), results)
    parts = [best_table(ddp, args, results)]
    if "slow-momentum" in args.methods:
        parts.append(untuned_table(ddp, args, results))
    older = [f"* {NAMES[method]}: {', '.join(sorted(each))}" for method, each in results.older_commits.items()]
    if older:
        parts += ["These methods use runs of older code, from the following commits:", "\n".join(older)]
    return "\n\n".join(part.strip() for part in parts)


@exit_on_user_error(PROGRAM)
def main() -> None:
    parser = OneLineParser(PROGRAM, description=__doc__)
    add = parser.add_argument
    add("--learners", type=int, nargs="+", choices=(2, 4, 8, 16, 32, 64), default=[4], help="default: 4")
    add("--width", type=int, choices=(32, 64, 128, 256), default=DEFAULT_WIDTH, help="hidden size (%(default)s)")
    add("--batch", type=count, default=8, metavar="N", help="sequences per learner (default: %(default)s)")
    add("--steps", type=count, metavar="N", help="default: one pass over the text")
    add("--seeds", type=count, default=3, metavar="N", help="default: %(default)s")
    add("--methods", nargs="+", choices=NAMES, default=list(NAMES), help="DDP is always among them (default: all)")
    add("--data-dir", type=Path, metavar="FOLDER", help=TEXT_HELP)
    add("--output", type=Path, default=Path("runs/step-quality.jsonl"), metavar="FILE", help="default: %(default)s")
    add("--reuse-older", action="store_true", help="also use stored runs of older code, and list their commits")
    args = parser.parse_args()
    torch.set_flush_denormal(True)  # the gradients of rare tokens would slow a CPU down
    print(compare(args))


if __name__ == "__main__":
    main()
