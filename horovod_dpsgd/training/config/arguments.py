"""The options that all `benchmarks/*/train.py` share.

Needs no PyTorch, so that --help and mistakes are answered at once."""

import argparse
import textwrap
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from horovod_dpsgd.algorithms import ALGORITHMS, taking
from horovod_dpsgd.terminal.command_line import RaisingParser, amount
from horovod_dpsgd.topology import AUTO, TOPOLOGIES

OPTIMIZERS = ("sgd", "adam", "adamw", "lamb")
HELP_WIDTH = 100


class _Setting(argparse.Action):
    """Appends a KEY=VALUE, and drops an earlier option for that key. So the options that remain came later, and win."""

    def __call__(self, parser: Any, namespace: argparse.Namespace, setting: Any, option_string: Any = None) -> None:
        settings = [*namespace.set, setting]
        key = setting.partition("=")[0].strip()
        if key in vars(namespace):
            setattr(namespace, key, None)
        namespace.set = settings


def _minutes(text: str) -> float | str:
    return text if text == "auto" else amount(text)


def parser(
    description: str, default_recipe: str, recipe_folder: Path | None = None, tasks: Iterable[str] = ()
) -> RaisingParser:
    """Return the parser. Its help lists the recipes in `recipe_folder`, and these tasks."""
    recipes = sorted(path.stem for path in recipe_folder.glob("*.yaml")) if recipe_folder else []
    for title, names in {"Tasks (--set task=NAME)": list(tasks), "Recipes (--recipe NAME)": recipes}.items():
        if names:
            listed = textwrap.fill(", ".join(names), break_on_hyphens=False, width=HELP_WIDTH)
            description = f"{(description or '').rstrip()}\n\n{title}:\n{textwrap.indent(listed, '    ')}"
    p = RaisingParser(description=description)

    add = p.add_argument_group("what to train (the recipe has the defaults of all options)").add_argument
    add("--recipe", metavar="NAME_OR_FILE", help=f"default: {default_recipe}, or that of --resume or --init-from")
    add(
        "--set",
        action=_Setting,
        default=[],
        metavar="KEY=VALUE",
        help="any other recipe key, such as momentum=0.9 (the keys are in any run's config.yaml)",
    )
    add("--data-dir", type=Path, metavar="DIR", help="the folder with the data")
    add("--synthetic", action="store_true", default=None, help="random data of the same shapes")
    add("--init-from", type=Path, metavar="RUN", help="start a new schedule from the weights of RUN, or RUN/best.pt")

    add = p.add_argument_group("algorithm").add_argument
    add(
        "--algo",
        choices=list(ALGORITHMS),
        help="ssgd all-reduces gradients, and ssgd-star adds weight noise; dpsgd averages weights with neighbors, "
        "and adpsgd does so asynchronously",
    )
    add("--topology", choices=[*TOPOLOGIES, AUTO], help=f"who averages with whom, for {taking('topology')}")
    add("--noise-std", type=float, metavar="STD", help=f"weight noise of {taking('noise_std')}")

    add = p.add_argument_group("optimization").add_argument
    add("--optimizer", choices=OPTIMIZERS, help="the optimizer of each learner")
    add("--batch-size", type=int, metavar="N", help="global batch size, summed over all ranks")
    add("--lr", type=float, help="peak learning rate")
    add("--lr-scale", metavar="Kx", help="--lr as a multiple of base_lr (default: linear scaling)")
    add("--warmup", type=int, metavar="STEPS", help="length of the learning rate's linear warm-up")
    add("--epochs", type=float, help="length of the run, in passes over the training set")
    add("--max-steps", type=int, metavar="STEPS", help="length of the run, in optimizer steps")
    add("--seed", type=int, help="seed of the initial weights, the data order and the topology")

    add = p.add_argument_group("hardware").add_argument
    add("--device", choices=["auto", "cpu", "cuda"], help="default: auto, a GPU for each rank if there are enough")
    add("--amp", action="store_true", default=None, help="mixed precision: bfloat16 autocast")
    add("--slow-learner", metavar="RANK:FACTOR", help="make one learner a straggler")
    add("--jitter", type=float, metavar="SIGMA", help="mean random delay, relative to the compute time")
    add("--stall-timeout", type=float, metavar="SECONDS", help="abort if a rank waits this long")

    add = p.add_argument_group("logging and checkpoints").add_argument
    add("--output", type=Path, metavar="DIR", help="the run folder (default: runs/TASK-ALGO-TIME)")
    add(
        "--resume",
        nargs="?",
        const="run",
        choices=["run", "auto"],
        metavar="auto",
        help="resume from the newest intact checkpoint in --output; auto: start a new run if there is none",
    )
    add(
        "--resume-average",
        action="store_true",
        help="with --resume: if the number of ranks has changed, start all from the mean of the saved ones",
    )
    add(
        "--resume-step",
        type=int,
        metavar="STEP",
        help="with --resume: go back to this checkpoint, once, and set the later ones aside",
    )
    add("--eval-every", type=int, metavar="STEPS", help="evaluate, and keep the best model (0: only at the end)")
    add("--log-every", type=int, metavar="STEPS", help="write the training loss to metrics.jsonl and TensorBoard")
    add("--checkpoint-every", type=int, metavar="STEPS", help="save a checkpoint at this interval (0: never)")
    add(
        "--checkpoint-minutes",
        type=_minutes,
        metavar="MINUTES",
        help="also save by the clock (0: never; default: auto, every 5 minutes but for at most 2 %% of the time)",
    )
    add("--keep", type=int, metavar="N", help="keep the N newest checkpoints (0: all)")
    add("--diagnostics", action="store_true", default=None, help="measure the paper's noise and learning rate")
    add("--diagnostics-every", type=int, metavar="STEPS", help="steps between two of these measurements")
    add("--diagnostics-samples", type=int, metavar="N", help="use N random samples, with confidence intervals")
    return p
