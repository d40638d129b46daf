"""Score the model of a run.

    horovod-dpsgd evaluate RUN                      on its held-out data: the figures of result.json
    horovod-dpsgd evaluate RUN --split test --best
    horovod-dpsgd evaluate RUN --data-dir DIR --output scores.json --confusion confusion.png

Other data are read with the run's classes, tokenizer and states. Under mpirun or torchrun the ranks share the work.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.inference import arguments, output
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.system.processes import environment_local_rank
from horovod_dpsgd.terminal import installed
from horovod_dpsgd.terminal.command_line import exit_on_user_error
from horovod_dpsgd.terminal.progress import say, show

if TYPE_CHECKING:
    from benchmarks.common.trained_model import Evaluation, TrainedModel

PICTURES = (".png", ".svg", ".pdf")
MAX_SHOWN = 30  # classes in the terminal


def main() -> None:
    p = arguments.parser(__doc__)
    p.add_argument("--data-dir", type=Path, metavar="DIR", help="other data, or the new place of the run's")
    p.add_argument(
        "--split",
        metavar="NAME",
        help="train, valid, test, or heldout for what the run has evaluated on (default for other data: valid, else "
        "test, else all)",
    )
    p.add_argument("--confusion", type=Path, metavar="FILE", help="draw a classifier's confusion matrix (.png, .pdf)")
    p.add_argument("--task", metavar="FILE.py:NAME", help="the Task class of a run of your own training script")
    args = p.parse_args()
    with exit_on_user_error(speaks=environment_local_rank() == 0), installed.explaining_broken_imports():
        installed.check_extra("train")
        _check_outputs(args, [args.data_dir] if args.data_dir else [])
        _evaluate(args)


def _check_outputs(args: argparse.Namespace, inputs: list[Path]) -> None:
    output.check(args.output, inputs=inputs)
    output.check(args.confusion, PICTURES, inputs)


def _evaluate(args: argparse.Namespace) -> None:
    from benchmarks.inference import devices, runs  # imports PyTorch
    from horovod_dpsgd.job import connecting, hardware
    from horovod_dpsgd.job.shutdown import refuse

    learners = connecting.connect().without_timeout()
    hardware.use_threads(learners)
    try:
        with learners.whereabouts.starting():
            model = learners.all_or_none(lambda: runs.open_run(args, args.task), "reading the run")
            learners.by_first(lambda: _check_outputs(args, model.sources()))
            devices.choose(model, args.device, learners, args.data_dir)
            evaluation = runs.evaluate(model, args.data_dir, args.split, learners)
            learners.by_first(lambda: _report(model, evaluation, args))
    except UserError as error:
        refuse(learners, error)


def _report(model: TrainedModel, evaluation: Evaluation, args: argparse.Namespace) -> None:
    figures = evaluation.figures
    counts = evaluation.confusion
    groups = figures.get("groups") or {}
    show(f"model: {model.saved.origin}\ndata: {evaluation.data}")
    classes = {name: group for name, group in groups.items() if group.get("samples")}
    if classes:
        show(_table(classes))
    show(f"loss {figures['loss']:.4f}, {evaluation.summary}")
    if evaluation.trained_on:
        say(f"warning: {evaluation.trained_on:,} of these samples are training samples of the run, or copies of them")
    is_table = args.output and args.output.suffix.lower() == ".csv"
    if is_table and evaluation.rows:
        output.write_rows(args.output, evaluation.rows)
    elif is_table:
        overall = {"group": None} | {key: value for key, value in figures.items() if key != "groups"}
        output.write_rows(args.output, [overall, *({"group": name} | group for name, group in groups.items())])
    elif args.output:
        about = {"run": str(model.run), "step": model.saved.step, "data": evaluation.data}
        about["training_samples"] = evaluation.trained_on
        details: dict[str, Any] = {"confusion": None if counts is None else counts.tolist()}
        if evaluation.rows:
            details["transcripts"] = evaluation.rows
        output.write_object(args.output, about | figures | details)
    if args.confusion:
        if counts is None:
            raise UserError("--confusion is for classifiers of images or texts, with up to 2,000 classes")
        from benchmarks.inference import confusion  # imports Matplotlib

        confusion.draw(counts.numpy(), list(groups), evaluation.summary, args.confusion)


def _table(classes: dict[str, dict[str, Any]]) -> str:
    names = list(classes)
    lines = []
    if len(names) > MAX_SHOWN:
        lines.append(f"the {MAX_SHOWN} worst of {len(names):,} classes (--output has all):")
        names = sorted(names, key=lambda name: -classes[name]["error_percent"])[:MAX_SHOWN]
    width = max(map(len, ["class", *names]))
    lines.append(f"{'class':{width}}  samples     loss   top-1 %")
    for name in names:
        row = classes[name]
        lines.append(f"{name:{width}} {row['samples']:8,} {row['loss']:8.4f} {100 - row['error_percent']:9.2f}")
    return "\n".join(lines)


if __name__ == "__main__":
    main()
