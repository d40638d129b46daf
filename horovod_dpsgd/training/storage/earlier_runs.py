"""Find what a run's weights were trained on, also by the runs that it has started from with `init_from`."""

from pathlib import Path

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.training.config import recipe_file
from horovod_dpsgd.training.config.recipe import Legacy, Recipe
from horovod_dpsgd.training.storage import saved_model
from horovod_dpsgd.training.storage.data_record import DataRecord, TrainedSamples
from horovod_dpsgd.training.storage.run_log import CONFIG

# These decide on the classes, the split and the network, which the weights of a run depend on
INHERITED: tuple[Legacy, ...] = ("format_13_layouts", "unseeded_task")


def inherited_legacy(place: Path) -> list[Legacy]:
    """Return the behaviors of an earlier release that a run keeps if it starts from these weights."""
    try:
        run = saved_model.run_around(place)
        earlier = recipe_file.load(str(run / CONFIG), run, {}, elsewhere=True)
    except UserError:  # only the weights are needed to start. The run warns that it has no record of their data
        return []
    return [name for name in INHERITED if name in earlier.legacy]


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
    if record and record.earlier:
        return TrainedSamples.of(record.train).union(record.earlier), None
    recipe = recipe_file.load(str(run / CONFIG), run, {}, elsewhere=True)
    if record:
        return TrainedSamples.of(record.train), recipe.init_from
    if recipe.synthetic:
        return TrainedSamples(), recipe.init_from
    return TrainedSamples(unrecorded=(str(run),)), recipe.init_from
