"""Compare the speed of this project's training loop with that of a bare PyTorch loop, for one learner.

    python benchmarks/cv/speed.py                            # ResNet-18, 32 images of 32 x 32
    python benchmarks/cv/speed.py --model vgg19 --batch-size 64 --only channels-last
    python benchmarks/cv/speed.py --only compile --turns 3   # every round compiles: a minute or more each
    python benchmarks/cv/speed.py --recipe mnist --batch-size 400 --steps 300 --only   # steps of a few milliseconds
    python benchmarks/nlp/speed.py --amp --accumulate 4      # both loops in bfloat16, a batch in four parts
    python benchmarks/nlp/speed.py --recipe wikitext103 --batch-size 4 --steps 3      # the paper's: 50 million weights
    python benchmarks/asr/speed.py --data-dir PREPARED       # the narrow LSTM of speech-cpu
    python benchmarks/asr/speed.py --recipe swb300 --set lr=0.1 --steps 3             # the paper's: 43 million weights

Without --data-dir the data are synthetic. For images this project's loop is also timed with the channels-last layout,
bfloat16 and torch.compile (--only). bfloat16 takes many minutes on a processor without instructions for it. All tokens
of a block of text are counted. See `benchmarks/measurements/harness/loops.py` for what is timed.
"""

import argparse
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks import tasks
from benchmarks.cv import image_task
from benchmarks.measurements.harness import loops, measure, shared_options
from benchmarks.measurements.harness.loops import BARE, OURS, Timed
from benchmarks.measurements.harness.output import Output, duration, with_quartiles
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.job import hardware
from horovod_dpsgd.job.connecting import connect
from horovod_dpsgd.job.shutdown import refuse
from horovod_dpsgd.terminal.command_line import count
from horovod_dpsgd.training import Recipe
from horovod_dpsgd.training.config import recipe_file

BENCHMARKS = Path(__file__).resolve().parents[2]
LAYOUT = "data_options.channels_last=true"
BFLOAT16 = "amp=true"
COMPILED = "compile=true"
VARIANTS = {  # settings of this project's loop, for images
    "channels-last": [LAYOUT],
    "bf16": [BFLOAT16],
    "compile": [COMPILED],
    "channels-last, compile": [LAYOUT, COMPILED],
    "channels-last, bf16": [LAYOUT, BFLOAT16],
}


@dataclass(frozen=True)
class Subject:
    """What a benchmark trains by default.

    Attributes:
        settings: Recipe overrides, KEY=VALUE.
        samples: What the samples are called.
        unit: What throughput is counted in, such as tokens.
        per_sample: Returns the number of these units in one sample of a task.
    """

    recipe: str
    settings: Sequence[str]
    batch_size: int
    steps: int
    samples: str
    unit: str
    per_sample: Callable[[Any], int]


# Evaluation follows every round and is not timed, so one held-out sample is enough
SUBJECTS = {
    "cv": Subject("cifar10", ["lr=0.1"], 32, 9, "images", "images", lambda _: 1),
    "asr": Subject("speech-cpu", ["data_options.heldout=1"], 16, 20, "sub-sequences", "frames",
                   lambda task: task.options.unroll),
    "nlp": Subject("novels-cpu", ["data_options.heldout_blocks=1"], 16, 20, "blocks", "tokens",
                   lambda task: task.options.block_size),
}  # fmt: skip


def main(benchmark: str) -> None:
    """Run the command of `benchmark`, a key of `SUBJECTS`."""
    if benchmark == "cv":
        image_task.SYNTHETIC_HELDOUT = 16
    subject = SUBJECTS[benchmark]
    parser = _options(subject, list(VARIANTS) if benchmark == "cv" else [])
    args = parser.parse_args()
    settings: dict[str, list[str]] = {OURS: []} | {f"{OURS}, {name}": VARIANTS[name] for name in args.only}
    try:
        recipes = {name: _recipe(benchmark, args, variant) for name, variant in settings.items()}
        timed = {name: Timed(tasks.find(recipe.task)(recipe, True)) for name, recipe in recipes.items()}
    except UserError as error:
        parser.error(str(error))
    learners = connect()
    if learners.size > 1:
        refuse(learners, f"this needs one learner, not {learners.size}")
    hardware.use_threads(learners)
    output = Output(args, f"{benchmark}/speed", learners)
    contenders = {BARE: partial(loops.train_bare, recipes[OURS], timed[OURS])}
    contenders |= {name: partial(loops.train_ours, recipes[name], timed[name], learners) for name in recipes}
    start = time.perf_counter()
    for name, warm_up in contenders.items():
        output.progress(f"warming up {name}")
        warm_up()
    times = measure.Stopwatch(learners, args.turns, args.budget).in_rounds(contenders, start)
    share = float(np.median(timed[OURS].shares[1:]))  # without the warm-up round
    _report(times, recipes[OURS].batch_size, output, subject.per_sample(timed[OURS].task), subject.unit, share)


def _recipe(benchmark: str, args: argparse.Namespace, variant: Sequence[str]) -> Recipe:
    """Return the recipe for a round: no checkpoints, no evaluation while training. Raises UserError."""
    changes = {
        "synthetic": args.data_dir is None,
        "data_dir": args.data_dir,
        "device": args.device,
        "batch_size": args.batch_size,
        "max_steps": args.steps + loops.UNTIMED,
        "checkpoint_every": 0,
        "eval_every": 0,
        "log_every": 50,
        "amp": args.amp,
        "accumulate": args.accumulate,
        "compile": args.compile,
    }
    changes |= {"model": args.model} if args.model else {}
    settings = recipe_file.parse_settings([*SUBJECTS[benchmark].settings, *args.set, *variant])
    recipe = recipe_file.load(args.recipe, BENCHMARKS / benchmark / "recipes", changes | settings)
    recipe.check_learners(1)
    return recipe


def _options(subject: Subject, variants: Sequence[str]) -> argparse.ArgumentParser:
    parser = shared_options.parser(__doc__)
    parser.add_argument("--recipe", metavar="NAME_OR_FILE", default=subject.recipe, help="default: %(default)s")
    parser.add_argument("--model", help="a model of the recipe's task (default: the recipe's)")
    help_text = f"{subject.samples} per batch (default: %(default)s)"
    parser.add_argument("--batch-size", type=count, default=subject.batch_size, help=help_text)
    parser.add_argument("--steps", type=count, default=subject.steps, help="steps per round (default: %(default)s)")
    parser.add_argument("--device", choices=["cpu", "cuda"], default="cpu", help="default: %(default)s")
    parser.add_argument("--data-dir", type=Path, metavar="DIR", help="real data (default: synthetic data)")
    parser.add_argument("--accumulate", type=count, default=1, help="micro-batches of a batch (default: %(default)s)")
    parser.add_argument("--amp", action="store_true", help="bfloat16 autocast")
    parser.add_argument("--compile", action="store_true", help="compile the model with torch.compile")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="any other recipe key")
    if variants:
        uncompiled = [name for name in variants if "compile" not in name]
        parser.add_argument(
            "--only", nargs="*", choices=variants, default=uncompiled, help="variants to time (default: uncompiled)"
        )
    else:
        parser.set_defaults(only=[])
    return parser


def _report(
    times: dict[str, measure.Times], batch: int, output: Output, per_sample: int, unit: str, data_share: float
) -> None:
    """Print a table that compares each loop with the bare one: seconds per step, and throughput in `unit` per second.

    Values are medians over rounds, with quartiles. Ratios are taken within each round.

    Args:
        per_sample: How many of `unit` a sample has.
        data_share: The share of our loop's steps spent on making batches.
    """
    rows = []
    for name, loop in times.items():
        values = loop.row(times[BARE])
        rate = batch * per_sample / loop.median
        of_bare = times[BARE].row(loop)["ratio"]
        more = {f"{unit}_per_second": rate, "rate_of_bare": of_bare}
        more |= {"data_share": data_share} if name == OURS else {}
        output.row(loop=name, batch=batch, **values, **more)
        spread = " - ".join(f"{batch * per_sample / took:,.0f}" for took in reversed(values["seconds_quartiles"]))
        times_bare = with_quartiles(values)
        rows.append([name, str(batch), duration(loop.median), times_bare, f"{rate:,.0f} ({spread})", f"{of_bare:.3f}"])
    output.table(("loop", "batch", "step", "x bare (quartiles)", f"{unit}/s (quartiles)", "of bare's"), rows)
    output.say(f"Making batches takes {data_share:.2%} of a step.")
