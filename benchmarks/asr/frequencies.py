"""Count how often each tied state occurs: a table, and a plot of frequency over rank (Zipf's law is a straight line).

    python benchmarks/asr/frequencies.py PREPARED --output frequencies

The paper explains the difficulty of its speech tasks by the many classes of very different frequencies (Section 4.2).
"""

import sys
from pathlib import Path

import numpy as np

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.asr.loading.prepared import PARTS, Prepared
from horovod_dpsgd.report import figures, table
from horovod_dpsgd.terminal.command_line import OneLineParser, exit_on_user_error

HEAD = (10, 100, 1000)  # the table has the share of the 10, 100 and 1000 most frequent states


@exit_on_user_error()
def main() -> None:
    parser = OneLineParser(description=__doc__)
    parser.add_argument("prepared", type=Path, metavar="PREPARED", help="made by benchmarks/asr/prepare.py")
    parser.add_argument("--output", type=Path, metavar="FILE", help="draw the figure to FILE.png and FILE.svg")
    args = parser.parse_args()
    prepared = Prepared(args.prepared)
    counts = {part: prepared.counts(part) for part in PARTS}
    print(summary(counts))
    if args.output:
        files = figures.save(draw(counts, prepared.manifest.data, set(prepared.manifest.silence or [])), args.output)
        print("", *files, sep="\n")


def summary(counts: dict[str, np.ndarray]) -> str:
    """Return a table with a line for each part: frames, states that occur, and the share of the most frequent ones."""
    lines = []
    for part, count in counts.items():
        ordered = np.sort(count)[::-1]
        shares = [f"{100 * ordered[:head].sum() / ordered.sum():.1f} %" for head in HEAD]
        lines.append([part, f"{ordered.sum():,}", f"{np.count_nonzero(ordered):,}", *shares])
    return table.markdown(["part", "frames", "states", *(f"in the first {head:,}" for head in HEAD)], lines)


def draw(counts: dict[str, np.ndarray], data: str, silence: set[int]) -> figures.Figure:
    """Plot the frames in each state over the state's rank, on logarithmic axes. Circles are states of silence."""
    figure, (axes,) = figures.panels(1)
    for part, count in counts.items():
        order = np.argsort(-count, kind="stable")
        order = order[count[order] > 0]
        ranks = np.arange(1, len(order) + 1)
        (line,) = axes.plot(ranks, count[order], linewidth=1.5, label=part)
        silent = np.isin(order, list(silence))
        axes.plot(ranks[silent], count[order][silent], "o", markersize=5, color=line.get_color())
    axes.set(
        xscale="log", yscale="log", xlabel="rank of the state", ylabel="frames", title=f"{data} (circles: silence)"
    )
    axes.legend()
    return figure


if __name__ == "__main__":
    main()
