"""Compare the speed of fine-tuning and of tokenizing with TRL's, Trainer's and that of tokenizers, on one CPU thread.

    python -m benchmarks.measurements.language_speed --chats CHATS.jsonl --labelled TABLE.csv --text TEXT.txt

Each file adds its own tables. The contenders take turns. The chats need `pip install trl`.
"""

import os
import tempfile
from contextlib import redirect_stdout
from io import StringIO
from pathlib import Path

import torch

from benchmarks.measurements.language_speed import tokenizing, training
from benchmarks.measurements.language_speed.comparison import Comparison, Measured
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.job.connecting import connect
from horovod_dpsgd.report.table import median_and_range
from horovod_dpsgd.system import machine
from horovod_dpsgd.terminal import installed
from horovod_dpsgd.terminal.command_line import OneLineParser, count
from horovod_dpsgd.training.storage.run_log import git_revision


def main() -> None:
    parser = OneLineParser(description=__doc__)
    parser.add_argument("--chats", type=Path, help="JSON lines with the columns instruction, input and output")
    parser.add_argument("--labelled", type=Path, help="a table with the columns text and label, of 3,500 rows or more")
    parser.add_argument("--text", type=Path, help="running text, of which the first megabyte is tokenized")
    parser.add_argument("--rounds", type=count, default=3, help="turns of each contender (default: %(default)s)")
    args = parser.parse_args()
    files = [path for path in (args.chats, args.labelled, args.text) if path]
    if not files:
        parser.error("give at least one of --chats, --labelled and --text")
    for path in files:
        if not path.is_file():
            parser.error(f"{path} is not a file")

    torch.set_num_threads(1)
    os.environ["TOKENIZERS_PARALLELISM"] = "false"
    learners = connect()
    packages = ["torch", "transformers", "tokenizers", *(["trl"] if args.chats else [])]
    versions = ", ".join(f"{name} {installed.version(name)}" for name in packages)
    print(f"{machine.in_words()}; {versions}; commit {git_revision()}")
    with tempfile.TemporaryDirectory() as name:
        scratch = Path(name)
        os.environ["XDG_CACHE_HOME"] = name  # for our tokens. The hub's client has found its cache at its import
        try:
            if args.chats:
                report(training.chats(args.chats, scratch / "chats", learners), args.rounds)
                report(tokenizing.chats(args.chats), args.rounds)
            if args.labelled:
                report(training.labelled(args.labelled, scratch / "labelled", learners), args.rounds)
            if args.text:
                report(tokenizing.text(args.text, scratch), args.rounds)
        except UserError as error:
            parser.error(str(error))


def report(comparison: Comparison, rounds: int) -> None:
    """Let the contenders take turns, and print their table in Markdown."""
    turns: dict[str, list[Measured]] = {name: [] for name in comparison.contenders}
    for _ in range(rounds):
        for name, contender in comparison.contenders.items():
            with redirect_stdout(StringIO()):  # Trainer's log
                turns[name].append(contender())

    ours = next(iter(turns.values()))
    header = [comparison.title, f"{comparison.unit} per CPU second", "ours over this"]
    has_padding = ours[0].padded is not None
    if has_padding:
        header.append("real tokens")
    print(f"\n| {' | '.join(header)} |\n{'|---' * len(header)}|")
    for name, measured in turns.items():
        ratios = [our.rate / their.rate for our, their in zip(ours, measured, strict=True)]
        cells = [name, median_and_range([each.rate for each in measured], 0)]
        cells.append("" if measured is ours else median_and_range(ratios, 2))
        if has_padding:
            cells.append(f"{100 * measured[0].done / (measured[0].padded or 1):.0f} %")
        print(f"| {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
