"""Train a small Llama from scratch with DDP, DPSGD and DiLoCo, and report what a step of each is worth.

    python -m benchmarks.step_quality --learners 4 --data-dir NOVELS --output runs/step-quality.jsonl

Each method is tuned on shorter runs with a separate seed. A step's worth is the share of a method's steps in which DDP
reaches the same loss. Learners are simulated in one process. Runs that the file already holds are not repeated.
"""

import argparse
import json
import math
from dataclasses import asdict, replace
from importlib import metadata
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import torch

from benchmarks.comparison.learner import language_task
from benchmarks.comparison.runs import TEXT_HELP, find_text
from benchmarks.harness.store import read
from benchmarks.step_quality.training import Run, train
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.report.table import markdown, median_and_range
from horovod_dpsgd.system import machine
from horovod_dpsgd.terminal.command_line import OneLineParser, count, exit_on_user_error
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training.run_log import git_revision

PROGRAM = "python -m benchmarks.step_quality"
NAMES = {
    "ddp": "DDP",
    "dpsgd": "DPSGD, whole weights",
    "compressed": "DPSGD, compression=64",
    "diloco": "DiLoCo",
    "at-mean": "compression=64, gradients at the mean weights",
}
GRIDS: dict[str, tuple[Any, ...]] = {
    "lr": (0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064),
    "beta_2": (0.6, 0.8, 0.9, 0.95, 0.99, 0.999, 0.9999),
    "outer_lr": (0.2, 0.4, 0.7, 1.0, 1.4),
    "outer_momentum": (0.2, 0.5, 0.8, 0.9, 0.95),
}
DEFAULT_WIDTH = 64
TUNING_SEED, TUNING_LENGTH = 100, 1 / 4
MIN_TUNING_STEPS = 800  # a shorter run mostly shows how soon the model leaves its first plateau
DDP_LENGTHS = (1, 3 / 4, 1 / 2, 1 / 4, 1 / 8, 1 / 16)  # the lengths of DDP's runs, as fractions of the steps


class Results:
    """The held-out losses of runs, which are kept in a file with one line of JSON for each."""

    def __init__(self, text: Path, path: Path) -> None:
        self.task, self._path = language_task(text, width=64), path
        versions = {"torch": metadata.version("torch")}
        self._about = {"text": text.name, "commit": git_revision(), "versions": versions, "machine": machine.in_words()}
        path.parent.mkdir(parents=True, exist_ok=True)

    def loss(self, run: Run) -> float:
        """Return the loss of a run, which is trained if necessary. It is infinite if the run has diverged."""
        key = asdict(run) | {"text": self._about["text"]}
        lines = ({"width": DEFAULT_WIDTH} | line for line in read(self._path))  # older files do not name the width
        if (line := next((line for line in lines if line | key == line), None)) is None:
            line = key | self._about | {"loss": round(train(run, self.task), 4)}
            with self._path.open("a") as file:
                print(json.dumps(line), file=file)
            say(f"{run}: {line['loss']}")
        return math.inf if math.isnan(line["loss"]) else float(line["loss"])


def tuned(run: Run, results: Results) -> Run:
    """Tune one setting after the other: try lower values for as long as the loss falls, and then higher ones."""
    steps = max(round(TUNING_LENGTH * run.steps), min(MIN_TUNING_STEPS, run.steps))
    best = replace(run, seed=TUNING_SEED, steps=steps)
    for key, grid in GRIDS.items():
        if getattr(best, key) is None:
            continue
        for values in (grid[::-1], grid):
            for value in values[values.index(getattr(best, key)) + 1 :]:
                if results.loss(best) <= results.loss(other := replace(best, **{key: value})):
                    break
                best = other
    return replace(best, seed=run.seed, steps=run.steps)


def worth(loss: float, ddp: Run, results: Results) -> float:
    """Return the percentage of its steps in which DDP reaches `loss`. Beyond `DDP_LENGTHS` it is extrapolated.

    It uses the two neighbouring runs. DDP's curve flattens, so a line through all runs would overstate the percentage.
    Returns NaN if one of the runs has diverged, or if DDP's longer run is no better than its shorter one.
    """
    for lengths in pairwise(DDP_LENGTHS):
        losses = [results.loss(replace(ddp, steps=max(1, round(length * ddp.steps)))) for length in lengths]
        if loss <= losses[1]:
            break
    if not (losses[0] < losses[1] and math.isfinite(loss + losses[1])):
        return math.nan
    line = np.polynomial.Polynomial.fit(losses, np.log(lengths), deg=1)
    return 100 * math.exp(line(loss))


def compare(args: argparse.Namespace) -> str:
    results, batch = Results(find_text(args.data_dir), args.output), args.learners * args.batch
    steps = args.steps or results.task.samples // batch
    if steps * batch > results.task.samples:
        raise UserError(f"the text has only {results.task.samples // batch} batches: reduce --steps")
    first = Run("ddp", 1, args.width, batch, steps, seed=0, lr=0.004, beta_2=0.99)
    runs = {"ddp": tuned(first, results)}
    for method in (method for method in args.methods if method != "ddp"):
        run = replace(runs["ddp"], method=method, learners=args.learners)
        runs[method] = tuned(replace(run, outer_lr=0.7, outer_momentum=0.5) if method == "diloco" else run, results)
    losses: dict[str, list[float]] = {method: [] for method in runs}
    shares: dict[str, list[float]] = {method: [] for method in runs}
    for seed in range(args.seeds):
        for method, run in runs.items():
            losses[method].append(results.loss(replace(run, seed=seed)))
            if method != "ddp":
                shares[method].append(worth(losses[method][-1], replace(runs["ddp"], seed=seed), results))
    rows = [
        [
            NAMES[method],
            ", ".join(f"{key} {getattr(run, key)}" for key in GRIDS if getattr(run, key)),
            median_and_range(losses[method], 3),
            median_and_range(shares[method], 0),
        ]
        for method, run in runs.items()
    ]
    return markdown([f"{args.learners} learners, {steps} steps", "Tuned", "Held-out loss", "Worth of a step, %"], rows)


@exit_on_user_error(PROGRAM)
def main() -> None:
    parser = OneLineParser(PROGRAM, description=__doc__)
    add = parser.add_argument
    add("--learners", type=int, choices=(2, 4, 8, 16, 32, 64), default=4, help="default: %(default)s")
    add("--width", type=int, choices=(32, 64, 128, 256), default=DEFAULT_WIDTH, help="hidden size (%(default)s)")
    add("--batch", type=count, default=8, metavar="N", help="sequences of each learner (default: %(default)s)")
    add("--steps", type=count, metavar="N", help="default: one pass over the text")
    add("--seeds", type=count, default=3, metavar="N", help="default: %(default)s")
    add("--methods", nargs="+", choices=NAMES, default=list(NAMES), help="DDP is always among them (default: all)")
    add("--data-dir", type=Path, metavar="FOLDER", help=TEXT_HELP)
    add("--output", type=Path, default=Path("runs/step-quality.jsonl"), metavar="FILE", help="default: %(default)s")
    args = parser.parse_args()
    torch.set_flush_denormal(True)  # the gradients of rare tokens would slow a CPU down
    print(compare(args))


if __name__ == "__main__":
    main()
