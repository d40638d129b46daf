"""Warn if a user's task holds out other samples on another rank, or than it did when its run began.

The run's seed does not reach an unseeded `np.random.default_rng()`, the order of a set, or what a script draws before
it calls `main`. Any of these can make one process train on what another holds out.
"""

import json
import math
from collections import defaultdict
from collections.abc import Iterator, Mapping
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from horovod_dpsgd.errors import DataError
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.seeds import generator, seed_everything
from horovod_dpsgd.system.files import write_json
from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.startup import random_state
from horovod_dpsgd.training.startup.task_checks import warn_once
from horovod_dpsgd.training.storage import run_folder
from horovod_dpsgd.training.task import Task

# By the name of each field of the batches, a random projection of each of the first samples. Unlike a checksum it
# tolerates that hosts round differently
Sketch = dict[str, list[float]]

FILE = Path(run_folder.RECORDS, "heldout.json")
MAX_SAMPLES = 1000
MAX_NUMBERS = 2**24  # so that large samples do not delay the start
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
    own = ranks.all_or_none(lambda: sketch_of(task), "reading the held-out data")
    first = ranks.broadcast(own)
    differing = [rank for rank, differs in enumerate(ranks.gather(differ(own, first))) if differs]
    if differing:
        warn_once(f"rank {differing[0]} has other held-out data than rank 0, or in another order, {CAUSES}")
    ranks.by_first(lambda: _compare_or_store(own, folder, is_resumed=recipe.stored_run is not None))
    return own


def check_stored(task: Task, run: Path) -> None:
    """Compare a task with the run that it was made for, if that has a sketch."""
    if (run / FILE).exists():
        warn_if_other(sketch_of(task), _read(run / FILE))


def warn_if_other(own: Sketch, of_run: Sketch) -> None:
    if differ(own, of_run):
        warn_once(f"this process has other held-out data than the run began with, or in another order, {CAUSES}")


def sketch_of(task: Task) -> Sketch:
    """Read the first held-out samples twice, and leave out fields that differ: a task may add noise to its samples."""
    variables = getattr(task.shard_batches, "__globals__", {})
    with random_state.preserved(task, variables):
        first = _read_samples(task)
        second = _read_samples(task)
    return {name: values for name, values in first.items() if values == second.get(name)}


def differ(one: Sketch, other: Sketch) -> bool:
    """Return whether any sample that both have differs. With another batch size, one may have a few more."""
    for name in one.keys() & other.keys():
        rounding = ROUNDING * max(map(abs, one[name]), default=0)
        if any(abs(value - its) > rounding for value, its in zip(one[name], other[name], strict=False)):
            return True
    return False


def _is_built_in(task: Task) -> bool:
    """These tasks draw from no unseeded generator, and have their own rules for data that change."""
    return type(task).__module__.startswith("benchmarks.")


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
    except (OSError, ValueError, TypeError) as error:
        raise DataError(f"cannot read {path}, which may be removed: {error}") from error


def _read_samples(task: Task) -> Sketch:
    seed_everything(0)  # for a loader that shuffles
    sketch: Sketch = defaultdict(list)
    numbers = 0
    for batch in islice(task.shard_batches("heldout", 0, 1), MAX_SAMPLES):
        for name, field in _fields(batch, ""):
            sketch[name] += _projections(field[:MAX_SAMPLES])
            numbers += field.numel()
        if numbers >= MAX_NUMBERS or any(len(values) >= MAX_SAMPLES for values in sketch.values()):
            break
    return {name: values[:MAX_SAMPLES] for name, values in sketch.items()}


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
