"""The options that all `benchmarks/*/train.py` share.

Needs no PyTorch, so that --help and mistakes are answered at once."""

import argparse
from pathlib import Path
from typing import Any

from horovod_dpsgd.algorithms import ALGORITHMS, taking
from horovod_dpsgd.terminal.command_line import RaisingParser
from horovod_dpsgd.topology import TOPOLOGIES

OPTIMIZERS = ("sgd", "adam", "adamw", "lamb")


class _Setting(argparse.Action):
    """Appends a KEY=VALUE, and drops an earlier option for that key. So the options that remain came later, and win."""

    def __call__(self, parser: Any, namespace: argparse.Namespace, setting: Any, option_string: Any = None) -> None:
        settings, key = [*namespace.set, setting], setting.partition("=")[0].strip()
        if hasattr(namespace, key):
            setattr(namespace, key, None)
        namespace.set = settings


def parser(description: str, default_recipe: str) -> RaisingParser:
    p = RaisingParser(description=description)
    p.add_argument("--recipe", metavar="NAME_OR_FILE", help=f"default: {default_recipe}, or that of the resumed run")
    # What to run
    p.add_argument("--algo", choices=list(ALGORITHMS))
    p.add_argument("--topology", choices=list(TOPOLOGIES), help=f"who averages with whom, for {taking('topology')}")
    p.add_argument("--noise-std", type=float, metavar="STD", help=f"weight noise of {taking('noise_std')}")
    # Optimization
    p.add_argument("--optimizer", choices=OPTIMIZERS)
    p.add_argument("--batch-size", type=int, metavar="N", help="global batch size, summed over all learners")
    p.add_argument("--lr", type=float, help="peak learning rate")
    p.add_argument("--lr-scale", metavar="Kx", help="--lr as a multiple of base_lr (default: linear scaling)")
    p.add_argument("--warmup", type=int, metavar="STEPS", help="linear warm-up")
    p.add_argument("--epochs", type=float)
    p.add_argument("--max-steps", type=int, metavar="STEPS")
    p.add_argument("--seed", type=int)
    p.add_argument(
        "--set",
        action=_Setting,
        default=[],
        metavar="KEY=VALUE",
        help="any other recipe key, such as momentum=0.9 (the keys are in any run's config.yaml)",
    )
    # Data and machine
    p.add_argument("--data-dir", type=Path, metavar="DIR")
    p.add_argument("--synthetic", action="store_true", default=None, help="random data of the same shapes")
    p.add_argument("--device", choices=["cpu", "cuda"])
    p.add_argument("--amp", action="store_true", default=None, help="bfloat16 autocast")
    p.add_argument("--slow-learner", metavar="RANK:FACTOR", help="make one learner a straggler")
    p.add_argument("--jitter", type=float, metavar="SIGMA", help="mean random delay, relative to the compute time")
    p.add_argument("--stall-timeout", type=float, metavar="SECONDS", help="abort if a learner waits this long")
    # Output
    p.add_argument("--output", type=Path, metavar="DIR", help="default: runs/TASK-ALGO-TIME")
    p.add_argument(
        "--resume",
        nargs="?",
        const="run",
        choices=["run", "auto"],
        metavar="auto",
        help="resume from the newest intact checkpoint in --output; auto: start a new run if there is none",
    )
    p.add_argument(
        "--resume-average",
        action="store_true",
        help="with --resume: if the number of learners has changed, start all from the mean of the saved ones",
    )
    p.add_argument("--eval-every", type=int, metavar="STEPS")
    p.add_argument("--log-every", type=int, metavar="STEPS")
    p.add_argument("--checkpoint-every", type=int, metavar="STEPS")
    p.add_argument("--checkpoint-minutes", type=float, metavar="MINUTES", help="also save at this interval")
    p.add_argument("--keep", type=int, metavar="N", help="keep the N newest checkpoints (0: all)")
    p.add_argument(
        "--diagnostics", action="store_true", default=None, help="measure the paper's noise and learning rate"
    )
    p.add_argument("--diagnostics-every", type=int, metavar="STEPS")
    p.add_argument(
        "--diagnostics-samples", type=int, metavar="N", help="use N random samples, with confidence intervals"
    )
    return p
