"""Warn if a user's task holds out other samples on another rank, or than its weights were scored on before.

The run's seed does not reach an unseeded `np.random.default_rng()`, the order of a set, or what a script draws before
it calls `main`. Any of these can make one process train on what another holds out.

The check never asks the task for data, which could change its caches or streams. It sees what an evaluation scores.
"""

import json
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import numpy as np

from horovod_dpsgd.formats import FORMAT
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.system.files import write_json
from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.heldout_sketch import Sketch, overlap
from horovod_dpsgd.training.migrate import files as migrate
from horovod_dpsgd.training.startup.task_checks import is_built_in, warn_once
from horovod_dpsgd.training.storage import run_folder
from horovod_dpsgd.training.storage.export import saved_model
from horovod_dpsgd.training.task import Task

FILE = Path(run_folder.RECORDS, "heldout.json")
CAUSES = (
    "so the scores may include training samples. Unless the data have changed, or have duplicates or random noise, "
    "seed every generator that selects samples with recipe.seed, and sort sets and file names"
)
OTHER_ON_A_RANK = f"some rank has other held-out data than rank 0, or in another order, {CAUSES}"

Sketches = list[Sketch] | None  # an evaluation adds one for each shard that it scores. None: they are not wanted


class HeldoutCheck:
    """Compares the first evaluation that it watches between the ranks, and with what the run in `folder` has stored.

    Args:
        is_training: Whether a run that has stored nothing gets the sketch of that evaluation.
    """

    def __init__(self, task: Task, recipe: Recipe, folder: Path, is_training: bool = True) -> None:
        # Built-in tasks draw from no unseeded generator, and have their own rules for data that change
        self._is_due = not is_built_in(task)
        self._recipe = recipe
        self._folder = folder
        self._is_training = is_training
        self._of_job: Sketch | None = None

    @contextmanager
    def watching(self, learners: Learners, is_wanted: bool = True) -> Iterator[Sketches]:
        """Watch an evaluation of the held-out data, of which each rank takes a shard. Collective."""
        if not (self._is_due and is_wanted):
            yield None
            return
        self._is_due = False
        own: list[Sketch] = []
        yield own
        shards = _gather(own, learners)
        if len(shards) != learners.size:  # a learner has died since it scored its shard
            return
        if overlap(shards):
            warn_once(OTHER_ON_A_RANK)
        self._of_job = Sketch.merged(shards)
        if learners.fixed_group.rank == 0:
            self._compare_or_store(self._of_job)

    @contextmanager
    def watching_alone(self) -> Iterator[Sketches]:
        """Watch this rank score all held-out data. That also reveals other splits whose shards do not overlap."""
        own: list[Sketch] = []
        yield own if self._of_job else None
        if self._of_job and own[0].is_within(self._of_job) is False:
            warn_once(OTHER_ON_A_RANK)

    def _compare_or_store(self, sketch: Sketch) -> None:
        path = self._folder / FILE
        if self._recipe.stored_run and path.exists():
            if _was_held_out(sketch, path) is False:
                warn_once(f"this job has other held-out data than the run began with, {CAUSES}")
        elif self._is_training:
            if self._recipe.init_from:
                _compare_with_initial_run(sketch, self._recipe.init_from)
            with run_folder.writing(self._folder, "heldout"):  # the learners of an elastic job may share the folder
                path.parent.mkdir(exist_ok=True)
                write_json(path, {"format": FORMAT, "is_whole": True, **sketch.to_json()})


def _compare_with_initial_run(sketch: Sketch, place: Path) -> None:
    consequence = "If it was trained on samples that are held out now, the scores are too good"
    was_held_out = _was_held_out(sketch, saved_model.run_around(place) / FILE)
    if was_held_out is None:
        warn_once(f"it is unknown whether {place} held out the same data as this run. {consequence}")
    elif not was_held_out:
        warn_once(f"{place} had other held-out data than this run. {consequence}")


def _was_held_out(sketch: Sketch, path: Path) -> bool | None:
    """Return whether the run that has stored this file held out these samples too, or None if that is unknown."""
    try:
        keys = migrate.heldout_sketch(json.loads(path.read_text()), path)
        stored = Sketch.from_json(keys)
    except FileNotFoundError, NotADirectoryError:
        return None
    except (OSError, ValueError, TypeError, KeyError, AttributeError) as error:
        warn_once(f"the held-out data are not compared, since {path} cannot be read: {error}")
        return None
    return sketch.is_within(stored) if keys["is_whole"] else stored.is_within(sketch)


def _gather(own: list[Sketch], learners: Learners) -> list[Sketch]:
    """Return the sketches of all ranks. They travel as numbers, since an elastic job gathers nothing else."""
    content = zlib.compress(json.dumps([sketch.to_json() for sketch in own]).encode())
    longest = max(round(length) for (length,) in learners.gather_living([len(content)]).values())
    words = np.frombuffer(content.ljust(longest + longest % 2), np.uint16)
    sketches: list[Sketch] = []
    for numbers in learners.gather_living(words.tolist()).values():
        text = zlib.decompress(np.rint(numbers).astype(np.uint16).tobytes())
        sketches += map(Sketch.from_json, json.loads(text))
    return sketches
