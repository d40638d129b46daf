"""Write a run's `config.yaml`, `metrics.jsonl`, TensorBoard events and `result.json`, and show its progress.

`result.json` appears when the run has completed or diverged, `interrupted.json` when it was asked to end.

Rank 0 has the `RunLog`, and the first rank of each other disk its `RunFiles`. The other ranks have a `SilentRunLog`, so
that the training loop need not ask for the rank.
"""

import json
import math
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np

from horovod_dpsgd.system.files import free_name, json_numbers, write_json, write_whole
from horovod_dpsgd.terminal import progress
from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.startup.task_checks import warn_once

CONFIG = "config.yaml"
METRICS = "metrics.jsonl"
# At most one of them
RESULT = "result.json"
INTERRUPTED = "interrupted.json"


class SilentRunLog:
    """The log of the learners that do not write."""

    def done(self, steps: int) -> None:
        """Show that this many steps are done."""

    @contextmanager
    def aside(self, work: str, total: int | None = None, unit: str = "") -> Iterator[Callable[[int], object]]:
        """Inside the block, show work that is no training step. Call what it yields with numbers of units done."""
        yield lambda _units: None

    def metrics(self, step: int, values: dict[str, float]) -> None:
        """Log `values` for `step`."""

    def histogram(self, step: int, name: str, counts: dict[int, int]) -> None:
        """Log how often each value has occurred up to `step`."""

    def say(self, line: str) -> None:
        """Print a line for the user."""

    def end(self, file: str, values: dict[str, Any]) -> None:
        """Write how the run has ended.

        Args:
            file: RESULT or INTERRUPTED.
        """

    def close(self) -> None:
        """Release files and the terminal."""


class RunFiles(SilentRunLog):
    """The recipe, the metrics and the result in `folder`, with which a disk can stand in for the others.

    Args:
        done: The steps that a resumed run has already taken.
    """

    def __init__(self, folder: Path, recipe: Recipe, done: int) -> None:
        self.folder = folder
        write_whole(folder / CONFIG, recipe.text())
        (folder / INTERRUPTED).unlink(missing_ok=True)
        rename_result(folder, done)
        _keep_lines_until(folder / METRICS, done)
        self._lines = (folder / METRICS).open("a")

    def metrics(self, step: int, values: dict[str, float]) -> None:
        with _despite_full_disk():
            self._lines.write(json.dumps({"step": step} | json_numbers(values)) + "\n")
            self._lines.flush()

    def end(self, file: str, values: dict[str, Any]) -> None:
        write_json(self.folder / file, values)

    def close(self) -> None:
        with _despite_full_disk():
            self._lines.close()


class RunLog(RunFiles):
    """The log of rank 0, which adds TensorBoard's events, the progress bar and the lines for the user.

    Args:
        done: The steps of `total` that a resumed run has already taken.
        tokens: `Task.tokens_per_sample`.
    """

    def __init__(
        self, folder: Path, recipe: Recipe, done: int, total: int, task_name: str = "", tokens: int | None = None
    ) -> None:
        from torch.utils.tensorboard import SummaryWriter

        super().__init__(folder, recipe, done)
        self._batch_size = recipe.batch_size
        self._tokens = tokens
        self._shown_loss = ""
        self._events = SummaryWriter(str(folder), purge_step=done + 1)
        self._bar = progress.bar(f"{task_name or recipe.task} {recipe.algo}", total, done=done)

    def done(self, steps: int) -> None:
        bar = self._bar
        if not bar.disable:  # under TQDM_DISABLE=1 it has no clock
            rate = (steps - bar.initial) * self._batch_size / (time.time() - bar.start_t)
            bar.set_postfix_str(describe_speed(rate, self._tokens) + self._shown_loss, refresh=False)
        bar.update(steps - bar.n)

    @contextmanager
    def aside(self, work: str, total: int | None = None, unit: str = "") -> Iterator[Callable[[int], object]]:
        with progress.aside(self._bar, work, total, unit) as bar:
            yield bar.update

    def metrics(self, step: int, values: dict[str, float]) -> None:
        super().metrics(step, values)
        with _despite_full_disk():
            for name, value in values.items():
                self._events.add_scalar(name, value, step)
        if "train_loss" in values:
            self._shown_loss = f", loss {values['train_loss']:.4g}"
            self.done(self._bar.n)

    def histogram(self, step: int, name: str, counts: dict[int, int]) -> None:
        values = np.array(list(counts), dtype=float)
        if not values.size:
            return
        weights = np.array(list(counts.values()), dtype=float)
        with _despite_full_disk():
            self._events.add_histogram_raw(
                name,
                min=values.min(),
                max=values.max(),
                num=weights.sum(),
                sum=values @ weights,
                sum_squares=values**2 @ weights,
                bucket_limits=list(values + 0.5),
                bucket_counts=list(weights),
                global_step=step,
            )

    def say(self, line: str) -> None:
        self._bar.write(line)
        sys.stdout.flush()  # under a launcher it is a pipe, which would hold the line back

    def close(self) -> None:
        self._bar.close()
        with _despite_full_disk():
            self._events.close()
        super().close()


def rename_result(folder: Path, done: int) -> None:
    """Keep under another name the result of a run that now trains on, from step `done`."""
    if (folder / RESULT).exists():
        kept = folder / f"result-step-{_steps_of_result(folder / RESULT, done):08d}.json"
        (folder / RESULT).rename(free_name(kept) if kept.exists() else kept)  # a run may go back, and end there again


def _steps_of_result(path: Path, done: int) -> int:
    """Return the step of a result. It is not `done` if this host has missed some training, or the run has gone back."""
    try:
        return int(json.loads(path.read_text())["steps"])
    except ValueError, TypeError, KeyError:
        return done


@contextmanager
def _despite_full_disk() -> Iterator[None]:
    """Training is worth more than its log, and the disk may have room again at the next checkpoint."""
    try:
        yield
    except OSError as error:
        warn_once(f"cannot write the run's metrics on {socket.gethostname()}, so some may be missing: {error.strerror}")


def describe_speed(samples_per_second: float, tokens_per_sample: int | None) -> str:
    rate = samples_per_second * (tokens_per_sample or 1)
    return f"{rate:.{int(rate < 10)}f} {'tokens' if tokens_per_sample else 'samples'}/s"


def git_revision() -> str | None:
    """Return the commit of this code, with "-dirty" if files have changed; None outside a clone of this project."""
    root = Path(__file__).resolve().parents[3]
    if not ((root / ".git").exists() and (root / "benchmarks/nlp").is_dir()):  # git would find a user's repository
        return None
    command = ["git", "-C", str(root), "describe", "--always", "--dirty", "--abbrev=12"]
    try:
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()
    except OSError, subprocess.CalledProcessError:
        return None


def whole_lines(text: str) -> list[str]:
    """Return the lines of a run's metrics, without a last one that is cut short, as in a copy of a running job."""
    *lines, last = text.split("\n")
    return lines if _step_of(last) == math.inf else [*lines, last]


def _keep_lines_until(path: Path, step: int) -> None:
    """Drop the lines after the checkpoint that a run is resumed from. Without one, step 0 is evaluated again too."""
    if path.exists():
        lines = whole_lines(path.read_text(encoding="utf-8", errors="replace"))
        write_whole(path, "".join(f"{line}\n" for line in lines if step and _step_of(line) <= step))


def _step_of(line: str) -> float:
    """Return the step of a line; infinity if it is damaged, as by a machine that lost power."""
    try:
        return float(json.loads(line)["step"])
    except ValueError, TypeError, KeyError:
        return math.inf
