"""Find what a run's weights were trained on, also by the runs that it has started from with `init_from`."""

from pathlib import Path

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.training.config import recipe_file
from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.migrate import data as migrate
from horovod_dpsgd.training.storage.data_record import ChatReading, DataRecord, TrainedSamples
from horovod_dpsgd.training.storage.export import saved_model
from horovod_dpsgd.training.storage.run_log import CONFIG


def has_left_unseeded(place: Path, task: str) -> bool:
    """Return whether these weights are of this task without `seed_task`. With it, the task would draw another split."""
    try:
        earlier, _ = recipe_file.read(saved_model.run_around(place) / CONFIG)
    except UserError:  # only the weights are needed to start. The run warns that it has no record of their data
        return False
    return earlier.get("task") == task and earlier.get("seed_task") is False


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
        kind = migrate.rules_of(run, record).chats
        reading = ChatReading(kind, recipe.data_options.get("block_size"), len(trained.digests))
        trained = trained._replace(chat_readings=(reading,))
    if record and record.earlier:
        return trained.union(record.earlier), None
    return trained, recipe.init_from
