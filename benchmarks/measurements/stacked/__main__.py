"""Compare algorithms over many settings: train many runs of a small model at once, as one stacked network.

    python -m benchmarks.measurements.stacked --recipe benchmarks/asr/recipes/speech-cpu.yaml \\
        --device cuda --data-dir PREPARED \\
        --vary algo=ssgd,dpsgd --vary lr=2,4,8,16 --vary momentum=0,0.9 --seeds 3 --output map.jsonl

Runs are made for all combinations of the --vary values. Runs that differ only in rates, schedules, algorithms and seeds
are trained together; runs with other differences (model_options.layers, batch_size, max_steps, ...) in groups, one
after the other. Each line of --output is a run: the varied values, held-out losses and errors of the mean weights by
step, training losses, and consensus distances.

Initial weights, samples and pairings are the same as those of real learners (`mpirun ... train.py`) with the same seed,
so results agree up to rounding. Exceptions: the noise of SSGD* and dropout are drawn differently, and all runs use the
image augmentations of the first seed. Models with BatchNorm are refused.
"""

import argparse
import json
from collections.abc import Iterator, Sequence
from itertools import groupby, product
from pathlib import Path
from typing import Any, TextIO

import torch
import yaml

from benchmarks import tasks
from benchmarks.measurements.stacked import training
from horovod_dpsgd.errors import RecipeError, UserError
from horovod_dpsgd.terminal.command_line import OneLineParser, count, exit_on_user_error
from horovod_dpsgd.training.config import recipe_file
from horovod_dpsgd.training.config.recipe import Recipe

PROGRAM = "python -m benchmarks.measurements.stacked"
Variant = dict[str, str]  # values of the varied keys


@exit_on_user_error(PROGRAM)
def main() -> None:
    args = arguments()
    wanted = list(varied(args))
    for recipe, _ in wanted:
        training.check(recipe, args.learners, args.hosts)
    torch.set_float32_matmul_precision("high" if args.tf32 else "highest")
    torch.backends.cudnn.allow_tf32 = args.tf32  # convolutions use TF32 by default
    with _open(args.output) as file:
        for stack in stacks(wanted, args.at_once):
            train(stack, args.learners, file, args.hosts or 1)


def _open(path: Path) -> TextIO:
    """Open a file to append lines. Raises UserError."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        return path.open("a")
    except OSError as error:
        raise UserError(f"cannot write to {path}: {error.strerror}") from error


def train(stack: Sequence[tuple[Recipe, Variant]], learners: int, file: TextIO, hosts: int = 1) -> None:
    first, _ = stack[0]
    # Averaged gradients equal those of one learner with the whole batch
    together = 1 if first.algo == "ssgd" else learners
    task = tasks.find(first.task)(first, True)
    print(f"{len(stack)} runs of {learners} learners, {first.total_steps(task.samples)} steps: {task.data}", flush=True)
    runs = training.train([recipe for recipe, _ in stack], task, together, hosts)
    for (recipe, chosen), run in zip(stack, runs, strict=True):
        line = {
            "varied": chosen,
            "learners": learners,
            "hosts": hosts,
            "recipe": recipe.model_dump(mode="json"),
            "heldout_losses": run.heldout_losses,
            "heldout_error_percents": run.heldout_errors,
            "consensus_distances": run.consensus,
            "train_losses": [round(loss, 4) for loss in run.train_losses],
        }
        file.write(json.dumps(line) + "\n")
        losses = (f"{loss:.3f}@{step}" for step, loss in run.heldout_losses.items())
        print(*(f"{key}={value}" for key, value in chosen.items()), "held out:", *losses, flush=True)
    file.flush()


def arguments() -> argparse.Namespace:
    p = OneLineParser(PROGRAM, description=__doc__)
    p.add_argument("--recipe", required=True, metavar="FILE")
    p.add_argument("--learners", type=count, default=16, metavar="N")
    p.add_argument("--hosts", type=count, metavar="N", help="among which they are divided, for topology hierarchical")
    p.add_argument(
        "--vary",
        action="append",
        default=[],
        metavar="KEY=V1,V2,...",
        help="a recipe key and its values; settings may follow a value: algo=ssgd,'dpsgd mix_moments=true'",
    )
    p.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="for all runs")
    p.add_argument("--seeds", type=count, default=1, metavar="N", help="0 to N-1 (default: 1)")
    p.add_argument("--data-dir", type=Path, metavar="DIR")
    p.add_argument("--device", choices=["cpu", "cuda"], default="cuda")
    p.add_argument("--at-once", type=count, default=48, metavar="RUNS", help="as many as fit into memory (default: 48)")
    p.add_argument("--tf32", action="store_true", help="matrix products in TensorFloat-32")
    p.add_argument("--output", type=Path, required=True, metavar="FILE.jsonl", help="lines are appended")
    return p.parse_args()


def varied(args: argparse.Namespace) -> Iterator[tuple[Recipe, Variant]]:
    """Yield all recipes, each with its varied values; seeds vary fastest. Raises RecipeError."""
    choices: dict[str, list[str]] = {}
    for word in args.vary:
        key, equals, values = word.partition("=")
        if not equals:
            raise RecipeError(f"--vary {word}: write KEY=V1,V2,...")
        if key == "seed":
            raise RecipeError("--vary seed: use --seeds N instead")
        if key in choices:
            raise RecipeError(f"--vary {key} is given twice")
        choices[key] = values.split(",")
    choices["seed"] = [str(seed) for seed in range(args.seeds)]
    fixed: dict[str, Any] = {"device": args.device}
    if args.data_dir is not None:
        fixed["data_dir"] = args.data_dir
    for values_chosen in product(*choices.values()):
        chosen = dict(zip(choices, values_chosen, strict=True))
        # a value may have settings after it: "dpsgd mix_moments=true"
        settings = [*args.set, *(word for key, value in chosen.items() for word in f"{key}={value}".split())]
        overrides = recipe_file.parse_settings(settings) | fixed
        yield recipe_file.load(args.recipe, Path(), overrides), chosen


def stacks(wanted: Sequence[tuple[Recipe, Variant]], at_once: int) -> Iterator[list[tuple[Recipe, Variant]]]:
    """Yield groups of at most `at_once` runs that can be stacked."""

    def shape(run: tuple[Recipe, Variant]) -> str:
        recipe, _ = run
        shared = recipe.model_dump(mode="json", exclude=training.PER_RUN_KEYS)
        return f"{recipe.algo == 'ssgd'} {yaml.safe_dump(shared)}"

    for _, group in groupby(sorted(wanted, key=shape), key=shape):
        together = list(group)
        for first in range(0, len(together), at_once):
            yield together[first : first + at_once]


if __name__ == "__main__":
    main()
