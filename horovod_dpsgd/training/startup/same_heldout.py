"""Warn if a user's task holds out other samples on another rank, or than its weights were scored on before.

The run's seed does not reach an unseeded `np.random.default_rng()`, the order of a set, or what a script draws before
it calls `main`. Any of these can make one process train on what another holds out.
"""

import json
import math
import os
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import cache
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from horovod_dpsgd.errors import DataError
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.seeds import generator, seed_everything
from horovod_dpsgd.pytorch.batches import collected
from horovod_dpsgd.system.files import write_json
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.startup import isolated
from horovod_dpsgd.training.startup.task_checks import say_once
from horovod_dpsgd.training.storage import run_folder, saved_model
from horovod_dpsgd.training.task import Task

# By the name of each field of the batches, a random projection of each of some samples. Unlike a checksum it
# tolerates that hosts round differently
Sketch = dict[str, list[float]]

FILE = Path(run_folder.RECORDS, "heldout.json")
SAMPLES = 1000  # that are compared, at most
MAX_BATCHES = 1000  # in case they have no numeric fields
ROUNDING = 1e-4  # of a field's largest projection
CAUSES = (
    "so the scores may include training samples. Unless the data have changed, seed every generator that selects "
    "samples with recipe.seed, and sort sets and file names"
)


def check(task: Task, recipe: Recipe, learners: Learners, folder: Path) -> Sketch:
    """Compare a fixed group's ranks with each other and with the stored run, and return the sketch. Collective."""
    if _is_built_in(task):
        return {}
    ranks = learners.fixed_group.without_timeout()
    earlier = ranks.by_first(lambda: _earlier_sketch(recipe))
    own = sketch_of(task, _shards_of(earlier) or learners.size)
    first = ranks.broadcast(own)
    differing = [rank for rank, differs in enumerate(ranks.gather(differ(own, first))) if differs]
    if differing and ranks.rank == 0:
        _warn(f"rank {differing[0]} has other held-out data than rank 0, or in another order, {CAUSES}")
    if recipe.init_from and not recipe.stored_run and ranks.rank == 0:
        _compare_with_initial_run(own, earlier, recipe.init_from)
    ranks.by_first(lambda: _compare_or_store(own, folder, is_resumed=recipe.stored_run is not None))
    return own


def check_stored(task: Task, run: Path) -> None:
    """Compare a task with the run that it was made for, if that has a sketch."""
    stored = _read(run / FILE)
    if stored:
        warn_if_other(sketch_of(task, _shards_of(stored) or 1), stored)


def warn_if_other(own: Sketch, of_run: Sketch) -> None:
    """Call it on one rank of a fixed group."""
    if differ(own, of_run):
        _warn(f"this process has other held-out data than the run began with, or in another order, {CAUSES}")


def sketch_of(task: Task, shards: int = 1) -> Sketch:
    """Read the first held-out shard twice, and leave out the fields that differ: a task may add noise to its samples.

    The task does not notice that. The sketch is empty if the data cannot be read in another process.
    """
    try:
        first, second = isolated.call(lambda: (_read_samples(task, shards), _read_samples(task, shards)))
    except isolated.CheckFailed as error:
        say_once(f"the held-out data are not compared, since reading them in a forked process has failed ({error})")
        return {}
    return {name: values for name, values in first.items() if values == second.get(name)}


def differ(one: Sketch, other: Sketch) -> bool:
    """Return whether any sample that both have differs."""
    for name in one.keys() & other.keys():
        rounding = ROUNDING * max(map(abs, one[name]), default=0)
        if any(abs(value - its) > rounding for value, its in zip(one[name], other[name], strict=False)):
            return True
    return False


@cache
def _warn(line: str) -> None:
    """Unlike `warn_once`, this also speaks for an elastic learner that is not the first of its host."""
    say(f"warning: {line}")


def _is_built_in(task: Task) -> bool:
    """These tasks draw from no unseeded generator, and have their own rules for data that change."""
    return type(task).__module__.startswith("benchmarks.")


def _earlier_sketch(recipe: Recipe) -> Sketch:
    """Return the sketch of the run whose weights this job starts with, if there is one."""
    if recipe.stored_run:
        return _read(recipe.stored_run / FILE)
    if recipe.init_from:
        return _read(saved_model.run_around(recipe.init_from) / FILE)
    return {}


def _shards_of(sketch: Sketch) -> int | None:
    """Return the number of shards with which a sketch was made. Only a sketch with the same can be compared to it."""
    found = re.match(r"shard 0 of (\d+):", next(iter(sketch), ""))
    return int(found[1]) if found else None


def _compare_with_initial_run(own: Sketch, earlier: Sketch, place: Path) -> None:
    consequence = "If it was trained on samples that are held out now, the scores are too good"
    if not own.keys() & earlier.keys():
        _warn(f"it is unknown whether {place} held out the same data as this run. {consequence}")
    elif differ(own, earlier):
        _warn(f"{place} had other held-out data than this run, or in another order. {consequence}")


def _compare_or_store(own: Sketch, folder: Path, is_resumed: bool) -> None:
    with run_folder.writing(folder, "heldout"):  # the learners of an elastic job may share the folder
        if is_resumed and (folder / FILE).exists():
            warn_if_other(own, _read(folder / FILE))
        else:
            (folder / FILE).parent.mkdir(exist_ok=True)
            write_json(folder / FILE, own)


def _read(path: Path) -> Sketch:
    try:
        return dict(json.loads(path.read_text()))
    except (FileNotFoundError, NotADirectoryError):
        return {}
    except (OSError, ValueError, TypeError) as error:
        raise DataError(f"cannot read {path}, which may be removed: {error}") from error


def _read_samples(task: Task, shards: int) -> Sketch:
    seed_everything(0)  # for a loader that shuffles
    sketch: Sketch = defaultdict(list)
    written = isolated.bytes_written(os.getpid())
    batches = iter(task.shard_batches("heldout", 0, shards))
    for batch in islice(batches, MAX_BATCHES):
        for name, field in _fields(collected(batch), ""):
            sketch[f"shard 0 of {shards}: {name}"] += _projections(field[:SAMPLES])
        if any(len(values) >= SAMPLES for values in sketch.values()):
            break
    if isolated.bytes_written(os.getpid()) > written:  # the task may be filling a cache, which evaluations will read
        for _ in batches:
            pass
    return {name: values[:SAMPLES] for name, values in sketch.items()}


def _fields(value: Any, name: str) -> Iterator[tuple[str, Tensor]]:
    """Yield the numeric fields of a batch with their names. Texts are left out, since they may be a host's paths."""
    if isinstance(value, np.ndarray) and value.dtype.kind in "biuf":
        value = torch.from_numpy(value.astype(np.float64))
    if isinstance(value, Tensor):
        if value.dim() and value.numel() and value.layout is torch.strided and not value.is_complex():
            yield name, value.detach()
    elif isinstance(value, Mapping):
        for key, field in value.items():
            yield from _fields(field, f"{name}/{key}")
    elif isinstance(value, list) and name:  # of samples
        for sample in value:
            for inner, field in _fields(torch.tensor([sample]) if type(sample) in (int, float) else sample, name):
                yield inner, field.reshape(1, -1)
    elif isinstance(value, tuple | list):
        for index, field in enumerate(value):
            yield from _fields(field, f"{name}/{index}")


def _projections(field: Tensor) -> list[float]:
    rows = field.reshape(len(field), -1).cpu().double().nan_to_num(0, 0, 0)
    weights = torch.rand(rows.shape[1], generator=generator("sketch", 0), dtype=torch.float64) - 0.5
    return [float(f"{value:.6g}") if math.isfinite(value) else 0.0 for value in (rows @ weights).tolist()]
