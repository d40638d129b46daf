"""Predict step times on a cluster, compare the model with measurements, and compute mixing rates.

    python -m benchmarks.runtime predict --measurements runs/comm --link 25gbit --compute 0.25 --per-node 8 --cores 8
    python -m benchmarks.runtime predict --measurements results/runtime/raw/comm --link 25gbit --compute 0.25
    python -m benchmarks.runtime validate --measurements results/runtime/raw/comm
    python -m benchmarks.runtime mixing --learners 2..4096
    python -m benchmarks.runtime delays

Measurements are the JSON lines of `python benchmarks/comm/run.py`, in runs/comm. After run.py --hosts give
runs/comm-hosts too. Tables, CSV and plots go to --output.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path

from benchmarks.measurements.harness import shared_options
from benchmarks.measurements.harness.output import Lines, csv_text
from benchmarks.measurements.harness.shared_options import bits_per_second
from benchmarks.runtime import documents, fit, mixing_speed, plots, validate
from benchmarks.runtime import predict as predicting
from benchmarks.runtime.costs import Cost
from benchmarks.runtime.fit import FittedCluster
from benchmarks.runtime.step_times import METHODS, OTHER_METHODS
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.report import figures
from horovod_dpsgd.terminal.command_line import RaisingParser, amount, count, give_up
from horovod_dpsgd.topology import TOPOLOGIES

PROGRAM = "python -m benchmarks.runtime"
MAX_LEARNERS = 2**20
DELAY_LEARNERS = 64
DELAY_STEPS = 4.0
STEPS_AFTER = (1, 2, 3, 4, 6, 8, 12, 20)
JITTERS = (0.1, 0.5, 1.0)
JITTER_LEARNERS = (2, 4, 16, 64, 256, 1024, 4096)


def main() -> None:
    try:
        args = _parser().parse_args()
        args.run(args)
    except (UserError, ValueError) as error:
        give_up(error, PROGRAM)
    print(f"\nWritten to {args.output}")


def _predict(args: argparse.Namespace) -> None:
    fitted, link = _cluster(_read(args.measurements), args)
    heading = predicting.heading(args.compute, args.model_bytes, link)
    methods = (*METHODS, *(method for method in OTHER_METHODS if method.pattern in args.topology))
    predictions = predicting.predict(fitted.cluster, methods, args.compute, args.model_bytes, args.learners)
    parts = [f"# Predicted: {heading}", predicting.markdown(predictions)]
    if args.jitter:
        late = predicting.predict(fitted.cluster, methods, args.compute, args.model_bytes, args.learners, args.jitter)
        parts += [f"## With random delays of {100 * args.jitter:g}% on average", predicting.markdown(late)]
        predictions += late
    parts += ["## Parameters of the model", predicting.numbers(fitted), LIMITS]
    _publish(args.output / "prediction.md", parts)
    text = csv_text(list(map(asdict, predictions)), step_seconds=".6g", efficiency=".6g", averages=".6g")
    (args.output / "prediction.csv").write_text(text)
    figures.save(plots.scaling(predictions, heading), args.output / "prediction")


def _cluster(measured: list[Lines], args: argparse.Namespace) -> tuple[FittedCluster, str]:
    """Return the cluster, and a description of its link."""
    known = any(lines.name == f"{fit.BETWEEN}-{args.link}" for lines in measured)
    rate = None if known else bits_per_second(args.link or "")
    need_link = rate is None and args.learners[-1] > args.per_node
    fitted = fit.cluster(measured, args.per_node, None if rate else args.link, need_link)
    cores = fitted.cluster.cores = args.cores or fitted.cluster.cores
    if args.per_node > cores:
        raise UserError(f"--per-node {args.per_node}: a host has {cores} cores, unless --cores gives another number")
    if args.spare_core:
        fitted.assume_spare_core()
    if rate is not None:
        fitted.assume_link(args.link, Cost(args.latency, 8 / rate))
        return fitted, f"a link of {args.link}"
    return fitted, f"the link of {fitted.sources[fit.LINK]}" if need_link else "one host"


def _validate(args: argparse.Namespace) -> None:
    compared = validate.compare(_read(args.measurements))
    parts = ["# The model compared with measurements", HOW_COMPARED, documents.errors(compared)]
    parts += ["## Steps", documents.steps(compared)]
    _publish(args.output / "validation.md", parts)
    (args.output / "validation.csv").write_text(_as_csv(compared))
    figures.save(plots.agreement(compared), args.output / "validation")


def _as_csv(compared: list[validate.ComparedTime]) -> str:
    lines = []
    for case in compared:
        line = {"file": case.file, "what": case.what, "learners": case.learners, "bytes": case.nbytes}
        line |= {"measured": case.measured, "fitted": case.fitted, "held_out": case.held_out}
        lines.append(line | {"error_fitted": case.errors[0], "error_held_out": case.errors[1]})
    return csv_text(lines, measured=".5g", fitted=".5g", held_out=".5g", error_fitted=".4f", error_held_out=".4f")


def _mixing(args: argparse.Namespace) -> None:
    names = list(TOPOLOGIES)
    parts = ["# Mixing at scale", MIXING, documents.agreement(names, args.learners, args.per_node)]
    lacking = [mixing_speed.missing(name, args.learners[-1], args.per_node) for name in names]
    parts += [f"Not shown: {reason}." for reason in lacking if reason]
    rows = [row for lines in _read(args.measurements or []) for row in lines.rows if "distance" in row]
    if rows:
        parts += ["## Compared with real training", CONSENSUS, documents.measured_agreement(rows)]
    _publish(args.output / "mixing.md", parts)
    figures.save(plots.mixing_at_scale(names, args.learners, args.per_node), args.output / "mixing")


def _delays(args: argparse.Namespace) -> None:
    topologies = ["matching", "ring", "complete"]
    parts = ["# Delays and waiting", JITTER, documents.jitter(JITTERS, JITTER_LEARNERS, topologies)]
    rows = [row for lines in _read(args.measurements or []) for row in lines.rows if "even_seconds" in row]
    if rows:
        parts += ["## Compared with real learners", WAITING, documents.measured_waiting(rows)]
    parts += [f"## One of {DELAY_LEARNERS} learners is delayed once by {DELAY_STEPS:g} steps", DELAY]
    parts.append(documents.delay(DELAY_LEARNERS, DELAY_STEPS, STEPS_AFTER))
    _publish(args.output / "delays.md", parts)


def _read(folders: list[Path]) -> list[Lines]:
    return [lines for folder in folders for lines in fit.read(folder)]


def _publish(file: Path, paragraphs: list[str]) -> None:
    text = "\n\n".join(paragraphs)
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(f"{text}\n")
    print(text)


def numbers_of_learners(text: str) -> tuple[int, ...]:
    """Parse "2..64", the powers of two in that range, or a list such as "6,12,24"."""
    match = re.fullmatch(r"(\d{1,7})\.\.(\d{1,7})", text)
    if match:
        first = int(match[1])
        last = int(match[2])
        numbers = tuple(2**k for k in range(21) if first <= 2**k <= last)
    elif re.fullmatch(r"\d{1,7}(,\d{1,7})*", text):
        numbers = tuple(sorted({int(number) for number in text.split(",")}))
    else:
        numbers = ()
    if not numbers or numbers[0] < 2 or numbers[-1] > MAX_LEARNERS:
        raise argparse.ArgumentTypeError(f"{text!r} is not numbers of learners such as 2..4096 or 6,12,24")
    return numbers


def _positive(text: str) -> float:
    value = amount(text)
    if value == 0:
        raise argparse.ArgumentTypeError(f"{text!r} must be above 0")
    return value


def _parser() -> RaisingParser:
    parser = RaisingParser(PROGRAM, description=__doc__)
    commands = parser.add_subparsers(required=True, metavar="predict | validate | mixing | delays")
    p = _command(commands, "predict", _predict, "step time and scaling efficiency of each algorithm")
    p.add_argument("--model-bytes", type=shared_options.weights_size, default="98MB", help="default: %(default)s")
    p.add_argument("--compute", type=_positive, required=True, metavar="SECONDS", help="step time of a single learner")
    p.add_argument("--learners", type=numbers_of_learners, default="2..4096", help="default: %(default)s")
    p.add_argument("--per-node", type=count, default=1, help="learners per host (default: %(default)s)")
    p.add_argument("--cores", type=count, help="cores or GPUs per host (default: as measured)")
    p.add_argument("--link", metavar="NAME_OR_RATE", help="a measured link, or a bandwidth such as 25gbit")
    p.add_argument("--latency", type=amount, default=2e-5, metavar="SECONDS", help="of the link (%(default)s)")
    p.add_argument("--jitter", type=amount, default=0.0, metavar="SIGMA", help="random delays, as in train.py")
    topologies = [method.pattern for method in OTHER_METHODS]
    p.add_argument("--topology", choices=topologies, nargs="+", default=[], help="further topologies")
    p.add_argument("--spare-core", action="store_true", help="assume that communication does not slow computation")
    _command(commands, "validate", _validate, "compare the model with every measurement")
    p = _command(commands, "mixing", _mixing, "spectral gap and consensus of each topology", needs_data=False)
    p.add_argument("--learners", type=numbers_of_learners, default="2..4096", help="default: %(default)s")
    p.add_argument("--per-node", type=count, default=8, help="for hierarchical (default: %(default)s)")
    _command(commands, "delays", _delays, "waiting under jitter, and how one delay spreads", needs_data=False)
    return parser


def _command(
    commands: argparse._SubParsersAction[RaisingParser],
    name: str,
    run: Callable[[argparse.Namespace], None],
    help_text: str,
    needs_data: bool = True,
) -> RaisingParser:
    p = commands.add_parser(name, help=help_text, description=help_text)
    p.set_defaults(run=run)
    p.add_argument("--output", type=Path, default=Path("runs/runtime/results"), metavar="DIR", help="%(default)s")
    p.add_argument("--measurements", type=Path, nargs="+", required=needs_data, metavar="DIR", help="with .jsonl files")
    return p


LIMITS = (
    "The model has no congestion between hosts: every host has its own link, and the network behind the links is as "
    "fast as all of them together. It was checked with two learners on two hosts, and with up to 16 on one host "
    "(validation.md); the rest is extrapolation. Efficiency is about samples per second, not about the number of "
    "samples to reach a target, which may be larger, above all for AD-PSGD on a network too slow for all averages."
)
HOW_COMPARED = (
    "An error of +10% means that the prediction is 10% too high. `fitted`: the model was fitted to these files too, so "
    "errors come from the model's form and the scatter of measurements. `held out`: it was fitted to other files only: "
    "an exchange of n learners to those of other n, steps on one host to exchanges."
)
MIXING = (
    "Spectral gap, 1 - sqrt(second eigenvalue of E[T'T]), and the limit of the variance between learners, divided by "
    "the variance of one update's noise. `exponential` has a small gap, as a single step leaves directions unchanged, "
    "but log2(n) steps average exactly, and its variance is close to that of `matching`. Without a closed form, the "
    "numbers are computed from matrices."
)
CONSENSUS = (
    "DPSGD on MNIST at a small learning rate (`python benchmarks/runtime/consensus.py`). Gradients also bring learners "
    "together, which the prediction ignores."
)
JITTER = (
    "Mean steps in units of a computation without delay, without communication. A step computes for 1 + s E, with E "
    "exponential of mean 1 (`--jitter s`). DPSGD has slack, as it needs the weights that its partners had one step "
    "ago. All learners are on one host, where weights are read in place and a learner also waits for its readers. "
    "There `hierarchical`, and `complete` from a million weights on, wait as SSGD does."
)
WAITING = (
    "Learners that sleep instead of computing (`python benchmarks/runtime/jitter.py`), and the model for the same "
    "delays. The time of communication in a step without delays is subtracted."
)
DELAY = "Simulated, in brackets by the mean-field formula of spread_of_delay.py. Random matchings, equal steps."


if __name__ == "__main__":
    main()
