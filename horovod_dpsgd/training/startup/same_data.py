"""Make sure that all ranks of a job train on the same samples, with the same labels and the same split.

In a fixed group, a few images with different contents only give a warning. An elastic job takes its record from a host
that resumes, or else from the host that started first. Text, chats and prepared speech are compared by a checksum. For
speech it covers the input files and a sample of the frames.
"""

import zlib
from functools import partial

import numpy as np

from horovod_dpsgd.errors import DataError
from horovod_dpsgd.job.elastic.learners import Leader
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.recorded_task import ChecksummedTask, RecordedTask
from horovod_dpsgd.training.startup.record_exchange import RecordExchange
from horovod_dpsgd.training.storage.data_changes import Changes, are_many
from horovod_dpsgd.training.storage.data_record import DataRecord
from horovod_dpsgd.training.task import Task

ADVICE = "give all hosts the same copy of the data"


def check_ranks(task: Task, ranks: Learners) -> None:
    """Raise DataError, on all ranks of a fixed group, if one has other data than rank 0. Collective."""
    if ranks.size == 1:
        return
    _compare_records(task, ranks)
    _check_sizes_and_classes(task, ranks)
    _compare_checksums(task, ranks)


def _name(rank: int, ranks: Learners) -> str:
    return f"rank {rank} on {ranks.hosts[rank]}"


def _first_that_differs(checksums: list[str | None]) -> int | None:
    """Return the first rank whose checksum is not rank 0's, or None if all are equal or one is unknown."""
    if None in checksums:
        return None
    for rank, checksum in enumerate(checksums):
        if checksum != checksums[0]:
            return rank
    return None


def _compare_records(task: Task, ranks: Learners) -> None:
    own = task.samples_in_use() if isinstance(task, RecordedTask) else None
    checksums = ranks.gather(own.checksum() if own else None)
    differing = _first_that_differs(checksums)
    if differing is None:
        return

    first = ranks.broadcast(own)  # only now, because a record can have megabytes
    name = _name(ranks.rank, ranks)
    changes = None
    if own and checksums[ranks.rank] != checksums[0]:
        changes = Changes.between(first, own)
    ranks.all_or_none(partial(_refuse_other_samples, changes, name), "comparing the data")
    if changes and ranks.rank == differing:
        phrases = changes.describe()
        if phrases:
            say(f"warning: {name} has other files than rank 0: {'; '.join(phrases)}: {ADVICE}")


def _compare_checksums(task: Task, ranks: Learners) -> None:
    own = task.checksum_of_contents() if isinstance(task, ChecksummedTask) else None
    differing = _first_that_differs(ranks.gather(own))
    if differing is not None:
        names = f"{_name(differing, ranks)} differ from those of {_name(0, ranks)}"
        raise DataError(f"the training or held-out data of {names}: {ADVICE}")


def _refuse_other_samples(changes: Changes | None, name: str) -> None:
    """Ranks divide the samples by their numbers, so only the contents of a few files may differ."""
    if not changes:
        return
    is_different = (changes.gone | changes.relabelled | changes.moved).any() or changes.added.any()
    if is_different or are_many(changes.estimated_replaced, len(changes.match)):
        raise DataError(f"{name} has other data than rank 0: {'; '.join(changes.describe())}: {ADVICE}")
    if not np.array_equal(changes.match, np.arange(len(changes.match))):  # some would count twice, and others never
        raise DataError(f"{name} has the samples of rank 0 in another order: {ADVICE}")


def _check_sizes_and_classes(task: Task, ranks: Learners) -> None:
    """These can be compared for any task, including a user's own."""
    everyone = ranks.gather((task.samples, task.data, zlib.crc32(ascii(task.class_names).encode())))
    first_samples, first_data, first_classes = everyone[0]
    for rank, (samples, data, classes) in enumerate(everyone):
        name = _name(rank, ranks)
        if (samples, data) != (first_samples, first_data):
            sizes = f"{first_samples:,} and {samples:,} training samples"
            raise DataError(f"rank 0 has {first_data}, {name} has {data} ({sizes})")
        if classes != first_classes:
            raise DataError(f"{name} has other class names than rank 0")


def record_of_job(task: Task, recipe: Recipe, leader: Leader) -> DataRecord | None:
    """Return the record that a learner of an elastic job must take, or None if its own is the job's. Collective.

    Like a resumed run, it then ignores samples that were added, and accepts that a few are lost or relabelled.

    Raises:
        DataError: If this host has other data than the job.
    """

    def agree(exchange: RecordExchange) -> DataRecord | None:
        own = task.record_of_run() if isinstance(task, RecordedTask) else None
        exchange.offer(own)
        record = exchange.fetch_if_other()
        if own and record:
            _check_fits_job(record, own, leader.place)
            exchange.offer(record)
        return record

    return leader.call(lambda membership: agree(RecordExchange(membership.network, recipe)))


def checksum_of(task: Task) -> str | None:
    """Return what the learners of an elastic job have in common once they keep to one record."""
    if isinstance(task, ChecksummedTask):
        return f"{zlib.crc32(task.checksum_of_contents().encode()):08x}"  # short, for messages
    record = task.record_of_run() if isinstance(task, RecordedTask) else None
    return record.checksum() if record else None


def _check_fits_job(job: DataRecord, own: DataRecord, place: int) -> None:
    changes = Changes.between(job, own)
    is_changed = changes.gone | changes.relabelled
    if changes.are_splits_given:  # else added samples move some others
        is_changed |= changes.moved
    differences = "; ".join(changes.describe(with_moved=changes.are_splits_given))
    if are_many(is_changed.sum() + changes.estimated_replaced, len(is_changed)):
        raise DataError(f"learner {place} has other data than the job: {differences}: {ADVICE}")
    if differences:
        say(f"warning: learner {place} keeps to the job's samples and labels, although its own differ: {differences}")
