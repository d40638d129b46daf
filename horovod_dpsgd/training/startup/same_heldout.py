"""Warn if a user's task holds out other samples on another rank, or than it did when its run began.

The run's seed does not reach an unseeded `np.random.default_rng()`, the order of a set, or what a script draws before
it calls `main`. Any of these can make one process train on what another holds out.
"""

import json
import math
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
from horovod_dpsgd.system.files import write_json
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.startup import random_state
from horovod_dpsgd.training.startup.task_checks import say_once
from horovod_dpsgd.training.storage import run_folder
from horovod_dpsgd.training.task import Task

# By the name of each field of the batches, a random projection of each of some samples. Unlike a checksum it
# tolerates that hosts round differently
Sketch = dict[str, list[float]]

FILE = Path(run_folder.RECORDS, "heldout.json")
SAMPLES = 1000  # that are compared, at most
MAX_BATCHES = 1000  # in case the held-out set is far larger than the training set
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
    own = sketch_of(task)
    first = ranks.broadcast(own)
    differing = [rank for rank, differs in enumerate(ranks.gather(differ(own, first))) if differs]
    if differing and ranks.rank == 0:
        _warn(f"rank {differing[0]} has other held-out data than rank 0, or in another order, {CAUSES}")
    ranks.by_first(lambda: _compare_or_store(own, folder, is_resumed=recipe.stored_run is not None))
    return own


def check_stored(task: Task, run: Path) -> None:
    """Compare a task with the run that it was made for, if that has a sketch."""
    if (run / FILE).exists():
        warn_if_other(sketch_of(task), _read(run / FILE))


def warn_if_other(own: Sketch, of_run: Sketch) -> None:
    """Call it on one rank of a fixed group."""
    if differ(own, of_run):
        _warn(f"this process has other held-out data than the run began with, or in another order, {CAUSES}")


def sketch_of(task: Task) -> Sketch:
    """Read held-out samples twice, and leave out the fields that differ: a task may add noise to its samples.

    The sketch is empty if the task holds an iterator, which reading might use up, or if it cannot be read in this way.
    """
    if any(isinstance(part, Iterator) for part in random_state.held_by([task], depth=2)):
        return {}
    variables = getattr(task.shard_batches, "__globals__", {})
    try:
        with random_state.preserved(task, variables):
            first = _read_samples(task)
            second = _read_samples(task)
    except Exception as error:  # the user's code may raise anything, such as for an unexpected number of shards
        reason = str(error).strip().partition("\n")[0]
        say_once(
            f"the held-out data are not compared, since reading them has failed ({type(error).__name__}: {reason})"
        )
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
    """Read one small shard to its end, as an evaluation does: a task may undo something after its last batch."""
    shards = math.ceil((task.heldout_samples or task.samples) / SAMPLES)
    seed_everything(0)  # for a loader that shuffles
    sketch: Sketch = defaultdict(list)
    for batch in islice(task.shard_batches("heldout", 0, shards), MAX_BATCHES):
        for name, field in _fields(batch, ""):
            sketch[f"shard 0 of {shards}: {name}"] += _projections(field[:SAMPLES])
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
