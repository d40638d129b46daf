"""The options that `evaluate` and `predict` share. Needs no PyTorch, so that --help is answered at once."""

from pathlib import Path

from horovod_dpsgd.terminal.command_line import OneLineParser


def parser(description: str) -> OneLineParser:
    p = OneLineParser(description=description)
    p.add_argument("run", type=Path, metavar="RUN", help="the folder of a run, or one of its checkpoints")
    which = p.add_mutually_exclusive_group()
    which.add_argument("--best", action="store_true", help="use the evaluated model with the lowest held-out loss")
    which.add_argument("--step", type=int, help="use the checkpoint of this step (default: the newest)")
    p.add_argument("--model", metavar="FILE.py:NAME", help="the code of the network, if the run has one of your own")
    devices = ["auto", "cpu", "cuda"]
    p.add_argument("--device", choices=devices, default="auto", help="default: a GPU if a trial succeeds there")
    p.add_argument("--output", type=Path, metavar="FILE", help="write the results to a .json, .jsonl or .csv file")
    return p
