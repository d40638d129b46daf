"""Score a classifier whose run has recorded its samples, on data that may have changed since."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path
from typing import NamedTuple

import numpy as np

from benchmarks.common.loading import untrained
from benchmarks.common.trained_model import Evaluation, TrainedModel
from benchmarks.common.wording import abridged
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training.storage import earlier_runs
from horovod_dpsgd.training.storage.data_changes import Changes
from horovod_dpsgd.training.storage.data_record import DataRecord, TrainedSamples


class Found(NamedTuple):
    """The N samples that some data have now: those for training, and then the held-out ones.

    Attributes:
        record: What a run on them would record.
        groups: Uint64 [N], the same for samples that belong together, or 0. It is empty if there are none.
        evaluate: Scores those of a mask [N], given a description of them. Collective.
    """

    record: DataRecord
    groups: np.ndarray
    evaluate: Callable[[np.ndarray, str, Learners], Evaluation]


class RecordedClassifier(TrainedModel, ABC):
    """A classifier of images or texts. A run without a record is scored as by the base class."""

    @abstractmethod
    def find_as_recorded(self, data: Path, record: DataRecord) -> DataRecord:
        """Return the present samples of the files and splits that the run has chosen. Raises DataError."""

    @abstractmethod
    def find_version(self, data: Path, record: DataRecord) -> Found | None:
        """Return the samples that the run's recipe would find in `data`. Raises DataError.

        None if that is not worth the time, because they seem to be other data.
        """

    @cached_property
    def trained(self) -> TrainedSamples:
        """What the model was trained on, by this run and by those that it has started from."""
        return earlier_runs.trained_samples(self.run)

    def evaluate_heldout(self, data_dir: Path | None, learners: Learners) -> Evaluation:
        evaluation = super().evaluate_heldout(data_dir, learners)
        if self.record and data_dir:
            learners.by_first(partial(self._warn_of_new_labels, data_dir, self.record))
        return evaluation

    def _warn_of_new_labels(self, data: Path, record: DataRecord) -> None:
        try:
            changes = Changes.between(record, self.find_as_recorded(data, record))
        except DataError as error:
            say(f"warning: the run's labels cannot be compared with the present ones: {error}")
            return
        if changes.relabelled.any():
            heldout = np.count_nonzero(changes.relabelled & changes.recorded.is_heldout)
            say(
                f"warning: the labels have changed: {changes.describe_labels(changes.relabelled)}, and {heldout:,} of "
                f"them are held out. This score is by the run's labels, and --data-dir {data} uses the present ones"
            )

    def evaluate_named(self, data_dir: Path, learners: Learners) -> Evaluation:
        """Score a version of the run's data as it is now: its held-out split, or else what was not trained on."""
        record = self.record
        if not record:
            return super().evaluate_named(data_dir, learners)
        found = None
        with suppress(DataError):  # other data need no training split. `evaluate_split` reports any other problem
            found = learners.all_or_none(partial(self.find_version, data_dir, record), "reading the data")
        if not found or (found.record.has_own_split and not record.has_own_split):  # the latter may be one split
            return self.evaluate_split(data_dir, None, learners)
        changes = Changes.between(record, found.record)
        if found.record.has_own_split:
            scored = self._untrained(changes, found.groups)
            description = f"{data_dir}, without those that were trained on"
        else:
            scored = changes.present.is_heldout
            description = f"the {found.record.heldout.split} split of {data_dir}"
        if not (_is_version(changes) and scored.any()):
            return self.evaluate_split(data_dir, None, learners)

        if _is_recorded_part(scored, changes):
            with suppress(DataError):  # the task needs training samples too, which the score does not
                return self.evaluate_task(self.make_task(learners, data_dir=data_dir), learners)
        if learners.rank == 0:
            differences = "; ".join(changes.describe(with_moved=changes.are_splits_given))
            say(f"{data_dir} is another version of the run's data: {differences}")
        scored = scored & _has_known_class(changes, scored, learners)
        if not scored.any():
            raise DataError(f"{data_dir} has no held-out samples of the run's classes")
        return found.evaluate(scored, description, learners)

    def _untrained(self, changes: Changes, groups: np.ndarray) -> np.ndarray:
        """Return a mask of the present samples that the run has held out, or that are unlike any it has seen."""
        present = changes.present
        is_heldout = changes.recorded.is_heldout
        was_trained = self.trained.includes(present.digests)
        was_trained[changes.match[~changes.gone & ~is_heldout]] = True
        is_untrained = ~untrained.with_relatives(was_trained, present.digests, groups)
        is_untrained[changes.match[~changes.gone & ~changes.replaced & is_heldout]] = True
        return is_untrained


def _is_version(changes: Changes) -> bool:
    """Return whether the present data have most of the recorded samples."""
    kept = np.count_nonzero(~changes.gone) - changes.estimated_replaced
    return bool(kept > len(changes.gone) / 2)


def _is_recorded_part(scored: np.ndarray, changes: Changes) -> bool:
    """Return whether a mask of the present samples has exactly the run's held-out ones, with their labels."""
    is_heldout = changes.recorded.is_heldout
    if (changes.gone | changes.replaced | changes.relabelled)[is_heldout].any():
        return False
    return np.array_equal(np.flatnonzero(scored), np.sort(changes.match[is_heldout]))


def _has_known_class(changes: Changes, scored: np.ndarray, learners: Learners) -> np.ndarray:
    """Return a mask of the present samples whose class the model has, and warn of the other `scored` ones."""
    present = changes.present
    is_known = np.isin(present.classes, changes.recorded.classes)[present.labels]
    left_out = present.labels[scored & ~is_known]
    if len(left_out) and learners.rank == 0:
        names = abridged([present.classes[label] for label in np.unique(left_out)])
        say(f"warning: {len(left_out):,} samples are left out, because the run has no class {names}")
    return is_known
