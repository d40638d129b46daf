"""Draw a confusion matrix."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np
from matplotlib.figure import Figure

from horovod_dpsgd.errors import UserError

MAX_NAMED = 60  # classes, up to which the axes show names
MAX_COUNTED = 20  # classes, up to which the cells show counts
NAME_LENGTH = 30


def draw(counts: np.ndarray, classes: Sequence[str], title: str, path: Path) -> None:
    """Draw a confusion matrix.

    Args:
        counts: How often each class (row) was taken for each (column). Colors show the share of the row.
    """
    size = len(classes)
    percent = 100 * counts / counts.sum(1, keepdims=True).clip(1)
    side = min(4.5 + 0.3 * size, 14)
    figure = Figure((side + 1, side), dpi=120, layout="compressed")
    axes = figure.subplots()
    figure.colorbar(axes.imshow(percent, "Blues", vmin=0, vmax=100), label="% of the true class", shrink=0.8)
    axes.set(xlabel="predicted class", ylabel="true class", title=title)
    if size <= MAX_NAMED:
        names = [name.encode(errors="backslashreplace").decode()[:NAME_LENGTH] for name in classes]
        axes.set_xticks(range(size), names, rotation=45, ha="right", rotation_mode="anchor", parse_math=False)
        axes.set_yticks(range(size), names, parse_math=False)
    for row, column in np.argwhere(counts).tolist() if size <= MAX_COUNTED else ():
        color = "white" if percent[row, column] > 50 else "black"
        axes.text(column, row, str(counts[row, column]), ha="center", va="center", color=color, fontsize=8)
    try:
        figure.savefig(path, bbox_inches="tight")
    except OSError as error:
        raise UserError(f"cannot write {path}: {error.strerror}") from error
