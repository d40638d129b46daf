"""Read the results and metrics of run folders."""

import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import numpy as np

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.report import archive
from horovod_dpsgd.report.data_sets import DataSet, distinct_names
from horovod_dpsgd.system import text_files
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training.config.recipe import WATCHING, Recipe, shaping
from horovod_dpsgd.training.migrate import files as migrate
from horovod_dpsgd.training.result import what_was_trained
from horovod_dpsgd.training.storage.export import model_folder
from horovod_dpsgd.training.storage.run_log import INTERRUPTED, METRICS, RESULT, whole_lines

# Keys of a recipe that do not tell two settings apart: runs that differ only in these share a row.
UNCOMPARED = WATCHING | {
    "seed", "seed_task", "data_dir", "device", "stall_timeout", "format", "fast_kernels", "auto_accumulate",
    "min_rank_batch", "enough_steps", "auto_topology", "auto_keys", "auto_choice", "auto_hosts",
}  # fmt: skip

NEEDED = ("algo", "topology", "learners", "global_batch", "lr", "data", "heldout", "diverged", "config")


class NoRun(UserError):
    """A path where no training run has ended."""


@dataclass(frozen=True)
class Run:
    """A run that has ended: its `result.json` or `interrupted.json`, and the lines of its `metrics.jsonl`."""

    folder: Path
    result: dict[str, Any]
    metrics: list[dict[str, Any]]
    class_checksums: str | None = None  # the text of that file in the run's export, if it has one

    @property
    def error_percent(self) -> float:
        """Held-out error of the model at w_a, percent; NaN if its loss is not finite."""
        return self.heldout("error_percent")

    @property
    def heldout_loss(self) -> float:
        return _number(self.result["heldout"]["loss"])

    def heldout(self, key: str) -> float:
        """Return a held-out measure, such as "perplexity"; NaN if the run lacks it, or if its loss is not finite."""
        return _number(self.result["heldout"].get(key)) if np.isfinite(self.heldout_loss) else float("nan")

    @property
    def error_percent_by_learner(self) -> np.ndarray:
        """Held-out error of each learner's own weights, percent; empty if it was not measured."""
        return np.array((self.result.get("heldout_by_learner") or {}).get("error_percent") or [], dtype=float)

    @property
    def step_seconds(self) -> float:
        """The median time of a step, without evaluation and diagnostics."""
        return self.number("step_seconds_median")

    def percent_of_time(self, activity: str) -> float:
        """Return the share of an activity in `time_split`; NaN if that was not measured."""
        seconds = self.result["time_split"] or {}
        total = sum(seconds.values())
        return float(100 * seconds[activity] / total) if total else float("nan")

    def number(self, key: str) -> float:
        """Return a number of the result; NaN if it is null or missing."""
        return _number(self.result.get(key))

    @property
    def ended(self) -> str:
        """ "completed", or "diverged at step 120" """
        step = self.result.get("diverged_at_step")
        if not self.result["diverged"]:
            return "completed"
        return "diverged" if step is None else f"diverged at step {step}"

    @property
    def ranks(self) -> int:
        """The number of processes."""
        return int(self.result["learners"] * self.result["ranks_per_learner"])

    @property
    def shortfall(self) -> str:
        """Why the run is no repetition of a whole one: "interrupted at step 120", "learners missing", or nothing."""
        if self.result.get("ended") == "interrupted":
            return f"interrupted at step {self.result['steps']}"
        return "learners missing" if self.result.get("missing") else ""

    @property
    def note(self) -> str:
        """What a run with a `shortfall` has trained."""
        note = f"{self.folder}: {what_was_trained(self.result)}"
        evaluated, _ = self.curve("heldout_loss")
        if self.result["ended"] != "interrupted":
            return note
        evaluation = f"last evaluated at step {evaluated[-1]}" if len(evaluated) else "never evaluated"
        return f"{note}; {self.shortfall}, {evaluation}"

    @property
    def config(self) -> dict[str, Any]:
        """The run's recipe, with defaults for keys that are newer than the run."""
        defaults = {key: field.default for key, field in Recipe.model_fields.items() if not field.is_required()}
        return defaults | self.result["config"]

    @cached_property
    def facts(self) -> dict[str, Any]:
        """The run's recipe, flattened, with its data and learners; topology is None if the algorithm has none."""
        config = {key: value for key, value in self.config.items() if key != "auto_choice"}  # it copies other keys
        return dict(_flat(config)) | {key: self.result[key] for key in ("data", "learners", "topology")}

    @property
    def settings(self) -> tuple[Any, ...]:
        """A key that is equal for runs that differ only in the seed."""
        config = shaping(self.config, UNCOMPARED)
        config["topology"] = self.result["topology"]  # a recipe names one even where the algorithm has none
        job = self.result["algo"], self.result["learners"], self.result["data"]
        return (*job, json.dumps(config, sort_keys=True), self.shortfall)

    @property
    def algorithm(self) -> str:
        """ "SSGD", "SSGD* (std 0.05)", "AD-PSGD" """
        name = str(self.result["algo"]).upper().replace("-STAR", "*").replace("ADPSGD", "AD-PSGD")
        noise = self.config["noise_std"]
        return f"{name} (std {noise:g})" if noise else name

    @property
    def label(self) -> str:
        """The algorithm with its topology, as tables name it: "DPSGD, complete"."""
        return ", ".join(filter(None, (self.algorithm, self.result["topology"], self.shortfall)))

    def curve(self, name: str) -> tuple[np.ndarray, np.ndarray]:
        """Return the steps at which a metric was logged, and its values; NaN where they were not finite."""
        lines = [line for line in self.metrics if name in line]
        return np.array([line["step"] for line in lines]), np.array([_number(line[name]) for line in lines])

    @property
    def is_timed(self) -> bool:
        return self.number("wall_seconds") > 0 and np.nansum(self.curve("step_seconds")[1]) > 0

    def minutes_at(self, steps: np.ndarray) -> np.ndarray:
        """Estimate when a run that `is_timed` reached these steps, from its wall time and its logged step times."""
        logged, seconds = self.curve("step_seconds")
        last = max(line["step"] for line in self.metrics)
        logged = np.append(logged, last)
        seconds = np.append(seconds, seconds[-1])
        passed = np.nancumsum(np.diff(logged, prepend=0) * seconds)
        shares = np.interp(steps, [0, *logged], [0, *passed / passed[-1]], right=np.nan)
        return shares * self.number("wall_seconds") / 60


def load(folder: Path, may_be_interrupted: bool = False) -> Run:
    """Read a run folder, on disk or in an archive. An interrupted run gets the scores of its last evaluation.

    Raises NoRun if it holds no finished run, and UserError for damaged files.
    """
    is_interrupted = may_be_interrupted and archive.has(folder / INTERRUPTED) and not archive.has(folder / RESULT)
    file = INTERRUPTED if is_interrupted else RESULT
    for name in (file, METRICS):
        if not archive.has(folder / name):
            raise NoRun(f"{folder} holds no finished run: {name} is missing")
    result = _parsed(archive.text(folder / file), str(folder / file))
    missing = [key for key in NEEDED if key not in result]
    if missing:
        raise NoRun(f"{folder / file} is not the result of a training run: it lacks {', '.join(missing)}")
    result = migrate.result(result, folder / file)
    metrics = _metrics(folder / METRICS)
    if is_interrupted:
        last: dict[str, Any] = next((line for line in reversed(metrics) if "heldout_loss" in line), {})
        result["heldout"] = {key: last.get(f"heldout_{key}") for key in ("loss", "error_percent")}
    checksums = folder / model_folder.FOLDER / model_folder.CLASS_CHECKSUMS
    return Run(folder, result, metrics, archive.text(checksums) if archive.has(checksums) else None)


def _metrics(path: Path) -> list[dict[str, Any]]:
    """Return the complete lines of a run's metrics. A partial last line or trailing NULs, as left by a power failure or
    by copying a running job's folder, are skipped with a warning."""
    content = archive.read(path)
    kept = content.rstrip(b"\0") if content.endswith(bytes(4)) else content  # no text ends in four, in any encoding
    text = "".join(text_files.decoded(path, [kept]))
    lines = whole_lines(text)
    if len(kept) < len(content) or sum(len(line) + 1 for line in lines) < len(text):
        say(f"{path} is damaged after line {len(lines)}: the lines up to there are used")
    return [_parsed(line, f"{path}, line {number},") for number, line in enumerate(lines, 1) if line.strip()]


def _parsed(text: str, place: str) -> dict[str, Any]:
    """Return the JSON object in a text.

    Args:
        place: Where the text is from, for the UserError if it is none.
    """
    try:
        content = json.loads(text)
    except json.JSONDecodeError as error:
        raise UserError(f"{place} is damaged: {error}") from error
    if not isinstance(content, dict):
        raise UserError(f"{place} is damaged: a JSON object is expected")
    return content


def with_distinct_data(runs: Iterable[Run]) -> list[Run]:
    """Return the runs, with a longer name as their `data` where different data sets have the same."""
    runs = list(runs)
    names = distinct_names([DataSet.of(run.result, run.class_checksums) for run in runs])
    return [replace(run, result=run.result | {"data": name}) for run, name in zip(runs, names, strict=True)]


def task_measures(runs: Iterable[Run]) -> dict[str, str]:
    """Return the heading and the key of each held-out measure that the tasks add, except the unigram baselines."""
    keys = [key for run in runs for key, value in run.result["heldout"].items() if isinstance(value, int | float)]
    own = [key for key in keys if key not in ("loss", "error_percent") and not key.startswith("unigram_")]
    return {key.replace("top5", "top-5").replace("_percent", " %").replace("_", " "): key for key in own}


def resource_measures(runs: Iterable[Run]) -> dict[str, Callable[[Run], float]]:
    """Return, by their headings, the shares of the time and the GPU memory, as far as any run has measured them."""
    measures: dict[str, Callable[[Run], float]] = {}
    for run in runs:
        for activity in run.result["time_split"] or ():
            measures[f"{activity.replace('_', ' ')} %"] = partial(Run.percent_of_time, activity=activity)
        if run.result["peak_gpu_memory_bytes"]:
            measures["peak GPU memory, GiB"] = lambda run: run.number("peak_gpu_memory_bytes") / 2**30
    return measures


def by_settings(runs: Iterable[Run]) -> list[list[Run]]:
    """Group the runs that differ only in the seed. Groups are in the order of their first runs."""
    return list(grouped(with_distinct_data(runs), lambda run: run.settings).values())


def grouped[Item](items: Iterable[Item], key: Callable[[Item], Any]) -> dict[Any, list[Item]]:
    """Return the items by their key. Unlike `itertools.groupby` it needs no sorted input, and keeps the order."""
    groups: dict[Any, list[Item]] = {}
    for item in items:
        groups.setdefault(key(item), []).append(item)
    return groups


def staleness_percent(runs: Iterable[Run], most: int) -> list[float]:
    """Return the percent of AD-PSGD's steps with a staleness of 0, 1, ..., `most` or more; empty for other runs."""
    counts = [0] * (most + 1)
    for run in runs:
        for staleness, count in (run.result.get("staleness") or {}).items():
            counts[min(most, int(staleness))] += count
    return [100 * count / sum(counts) for count in counts] if any(counts) else []


def _flat(config: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    for key, value in config.items():
        if isinstance(value, dict):
            yield from ((f"{key}.{inner}", leaf) for inner, leaf in _flat(value))
        else:
            yield key, value


def _number(value: float | None) -> float:
    return float("nan") if value is None else float(value)
