"""Find what a run's weights were trained on, also by the runs that it has started from with `init_from`."""

import os
from itertools import chain, islice
from pathlib import Path

import numpy as np

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.training.config import recipe_file
from horovod_dpsgd.training.config.recipe import Legacy, Recipe
from horovod_dpsgd.training.startup.task_checks import warn_once
from horovod_dpsgd.training.storage.data_record import PROBES, ChatReading, DataRecord, TrainedSamples, file_digest
from horovod_dpsgd.training.storage.export import saved_model
from horovod_dpsgd.training.storage.run_log import CONFIG

# These decide on the classes, the split and the network, which the weights of a run depend on
INHERITED: tuple[Legacy, ...] = ("format_13_layouts", "unseeded_task", "leaky_splits")
COMPARED_BYTES = 2**20


def inherited_legacy(place: Path, recipe: Recipe) -> list[Legacy]:
    """Return the behaviors of an earlier release that a run of `recipe` keeps if it starts from these weights."""
    try:
        run = saved_model.run_around(place)
        earlier = recipe_file.load(str(run / CONFIG), run, {}, elsewhere=True)
    except UserError:  # only the weights are needed to start. The run warns that it has no record of their data
        return []
    legacy = [name for name in INHERITED if name in earlier.legacy]
    if legacy and not _holds_data_of(run, earlier.data_dir, recipe.data_dir):
        # This one also decides on the arguments of a user's network, which the weights need on any data
        return [name for name in legacy if name == "unseeded_task" and recipe.has_model_file]
    return legacy


def _holds_data_of(run: Path, old: Path | None, new: Path | None) -> bool:
    """Return whether `new` has the data that a run has read in `old`. They may have grown, or been moved or copied."""
    if old is None or new is None:
        return old == new
    try:
        record = DataRecord.load(run)
    except UserError:  # as in `trained_samples`
        record = None
    folder = new.parent if new.is_file() else new
    if record and len(record.train.names) == len(record.train.digests):  # each sample is a file
        known = np.flatnonzero(record.train.digests)
        for index in known[:: 1 + len(known) // PROBES]:
            file = folder / os.fsdecode(record.train.names[index])
            if file_digest(file) == record.train.digests[index]:
                return True
        has_same_names = (folder / os.fsdecode(record.train.names[0])).exists()  # the files may have been resized
        return has_same_names and old.resolve() == new.resolve()
    if old.resolve() == new.resolve():
        return True
    if old.exists():
        return _is_copy(old, new)
    if old.name != new.name:
        warn_once(
            f"{old} is gone, so {new} is taken for other data than those of {run}. If they are the same, "
            f"add --set 'legacy=[{','.join(INHERITED)}]', or their classes and split may change"
        )
    return old.name == new.name


def _is_copy(old: Path, new: Path) -> bool:
    """Return whether `new` has the largest of the first files in `old`. A small one may be a common license."""
    files = list(islice(filter(Path.is_file, chain([old], old.rglob("*"))), PROBES))
    if not files:
        return False
    largest = max(files, key=os.path.getsize)
    try:
        with largest.open("rb") as original, (new / largest.relative_to(old)).open("rb") as copy:
            beginning = original.read(COMPARED_BYTES)
            return copy.read(len(beginning)) == beginning
    except OSError:  # it has no such file
        return False


def trained_before(recipe: Recipe) -> TrainedSamples | None:
    """Return what the initial weights of a new run were trained on. None if it is resumed, or has no `init_from`."""
    if recipe.stored_run or not recipe.init_from:
        return None
    return recipe.trained_before or trained_samples(recipe.init_from)


def trained_samples(place: Path) -> TrainedSamples:
    """Return what the weights of a run, its best.pt or one of its checkpoints were trained on.

    A record includes the samples of earlier runs. Where it does not, these are read from the runs' own folders.
    """
    trained = TrainedSamples()
    visited = set()
    source: Path | None = place
    while source and source.resolve() not in visited:
        visited.add(source.resolve())
        try:
            of_run, source = _read(saved_model.run_around(source))
        except UserError:  # only the weights are needed to start. The tasks warn of such a run
            return trained.union(TrainedSamples(unrecorded=(str(source),)))
        trained = trained.union(of_run)
    return trained


def _read(run: Path) -> tuple[TrainedSamples, Path | None]:
    """Return the samples that a run has recorded, and the earlier run that has the rest, if any. Raises UserError."""
    record = DataRecord.load(run)
    recipe = recipe_file.load(str(run / CONFIG), run, {}, elsewhere=True)
    if record:
        trained = TrainedSamples.of(record.train)
    else:
        trained = TrainedSamples(unrecorded=() if recipe.synthetic else (str(run),))
    if "chat" in recipe.task:
        reading = ChatReading(recipe.chat_version, recipe.data_options.get("block_size"), len(trained.digests))
        trained = trained._replace(chat_readings=(reading,))
    if record and record.earlier:
        return trained.union(record.earlier), None
    return trained, recipe.init_from
