"""Compare recorded samples with those that are present: on another host, after a pause, or in a newer version.

A file whose contents and label have both changed is left out. A resume checks only a sample of the files, and a resized
or re-encoded image counts as another one.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import NamedTuple

import numpy as np

from horovod_dpsgd.training.storage.data_record import UNKNOWN, DataRecord

# Data count as the same if at most this many samples differ, or at most this share of them.
FEW_SAMPLES = 10
FEW_SHARE = 0.05
NO_MATCH = -1


def are_many(changed: float, total: int) -> bool:
    """Return whether so many of `total` samples are more than a user removes or repairs by hand."""
    return changed > max(FEW_SAMPLES, FEW_SHARE * total) or changed > total / 2


class Samples(NamedTuple):
    """N labelled samples, of both parts of a record.

    Attributes:
        classes: Their names, by index.
        names: Bytes [N], the paths of the samples. They are b"" if one file holds several samples.
        labels: Int64 [N], indices into `classes`.
        digests: Uint64 [N], of their contents, or `UNKNOWN`.
        is_heldout: Bool [N].
    """

    classes: tuple[str, ...]
    names: np.ndarray
    labels: np.ndarray
    digests: np.ndarray
    is_heldout: np.ndarray

    @classmethod
    def of(cls, record: DataRecord) -> Samples:
        """Return the training samples of a record, and then the held-out ones. Without classes, all have one."""
        parts = (record.train, record.heldout)
        digests = np.concatenate([part.digests for part in parts])
        labels = np.concatenate([part.labels for part in parts]) if record.classes else np.zeros(len(digests), np.int64)
        if all(len(part.names) == len(part.labels) for part in parts):
            names = np.concatenate([part.names for part in parts])
        else:
            names = np.full(len(labels), b"")
        is_heldout = np.arange(len(labels)) >= len(record.train.digests)
        return cls(record.classes or ("",), names, labels, digests, is_heldout)

    def select(self, which: np.ndarray) -> Samples:
        return Samples(self.classes, self.names[which], self.labels[which], self.digests[which], self.is_heldout[which])


class Changes:
    """How present samples differ from N recorded ones. Samples are recognized by their contents, or else by name.

    Args:
        recorded: The samples to look for.
        present: Those to look among.
        are_splits_given: Whether the data name the split of each sample. A file name then counts only in its split,
            since train/cat/1.jpg is not val/cat/1.jpg.

    Attributes:
        match: Int64 [N], the index of each recorded sample among the present ones, or `NO_MATCH`.
        gone: Bool [N], which have no match.
        replaced: Bool [N], whose name now stands for other contents.
        relabelled: Bool [N], which have another label now. A class that was renamed in place is the same label.
        moved: Bool [N], which are in the other part now.
        added: A mask of the present samples that match none.
    """

    def __init__(self, recorded: Samples, present: Samples, are_splits_given: bool) -> None:
        self.recorded = recorded
        self.present = present
        self.are_splits_given = are_splits_given
        renumbered = present._replace(labels=_renumbering(present.classes, recorded.classes)[present.labels])
        self.match = _match(recorded, renumbered, are_splits_given)
        self.gone = self.match == NO_MATCH
        self.added = np.ones(len(present.labels), bool)
        self.added[self.match[~self.gone]] = False

        before = recorded.select(~self.gone)
        now = renumbered.select(self.match[~self.gone])
        self._are_read = self._per_recorded((before.digests != UNKNOWN) & (now.digests != UNKNOWN))
        self.replaced = self._per_recorded(_have_other_contents(before.digests, now.digests))
        self.relabelled = self._per_recorded(before.labels != now.labels)
        self.moved = self._per_recorded(before.is_heldout != now.is_heldout)

    @classmethod
    def between(cls, recorded: DataRecord, present: DataRecord) -> Changes:
        are_splits_given = not recorded.has_own_split and not present.has_own_split
        return cls(Samples.of(recorded), Samples.of(present), are_splits_given)

    def _per_recorded(self, per_match: np.ndarray) -> np.ndarray:
        mask = np.zeros(len(self.match), bool)
        mask[~self.gone] = per_match
        return mask

    @property
    def estimated_replaced(self) -> float:
        """How many samples are replaced. If only some were read, it is extrapolated from these."""
        share = self.replaced.sum() / max(self._are_read.sum(), 1)
        return float(share * np.count_nonzero(~self.gone))

    def describe(self, with_moved: bool = True) -> list[str]:
        """Return a phrase for each kind of change, such as "3 samples are missing, such as cat/1.jpg"."""
        kinds = {"are missing": self.gone, "have other contents": self.replaced}
        if with_moved:
            kinds["are on the other side of the split"] = self.moved
        phrases = [_phrase(self.recorded, mask, change) for change, mask in kinds.items() if mask.any()]
        if self.added.any():
            phrases.append(_phrase(self.present, self.added, "are additional"))
        if self.relabelled.any():
            phrases.insert(0, self.describe_labels(self.relabelled))
        return phrases

    def describe_labels(self, which: np.ndarray) -> str:
        """Return a phrase about some of the relabelled samples, with an example."""
        first = np.argmax(which)
        old = self.recorded.classes[self.recorded.labels[first]]
        new = self.present.classes[self.present.labels[self.match[first]]]
        return f"{_phrase(self.recorded, which, 'have other labels')} ({new!r} instead of {old!r})"


def _phrase(samples: Samples, which: np.ndarray, change: str) -> str:
    phrase = f"{which.sum():,} of {len(which):,} samples {change}"
    name = samples.names[np.argmax(which)]
    return f"{phrase}, such as {os.fsdecode(name)}" if name else phrase


def are_renamed(before: Sequence[str], now: Sequence[str]) -> bool:
    """Return whether some classes have new names, and none of the old names stands for another index."""
    if len(before) != len(now):
        return False
    dropped = [old for old, new in zip(before, now, strict=True) if old != new]
    return bool(dropped) and set(dropped).isdisjoint(now)


def _renumbering(classes: Sequence[str], recorded: Sequence[str]) -> np.ndarray:
    """Return the index of each class among the recorded ones, or `NO_MATCH`."""
    if are_renamed(recorded, classes):
        return np.arange(len(classes))
    indices = {name: index for index, name in enumerate(recorded)}
    return np.array([indices.get(name, NO_MATCH) for name in classes], np.int64)


def _have_other_contents(before: np.ndarray, now: np.ndarray) -> np.ndarray:
    return (before != now) & (before != UNKNOWN) & (now != UNKNOWN)


# Each of these yields a key for each sample. Samples whose key begins with b"" or `UNKNOWN` are not paired by it.
Keys = Callable[[Samples], Iterable[tuple[Hashable, ...]]]


def _by_name(samples: Samples) -> Iterable[tuple[Hashable, ...]]:
    return zip(samples.names.tolist())


def _by_contents_label_and_part(samples: Samples) -> Iterable[tuple[Hashable, ...]]:
    return zip(samples.digests.tolist(), samples.labels.tolist(), samples.is_heldout.tolist(), strict=True)


def _by_contents_and_label(samples: Samples) -> Iterable[tuple[Hashable, ...]]:
    return zip(samples.digests.tolist(), samples.labels.tolist(), strict=True)


def _by_contents(samples: Samples) -> Iterable[tuple[Hashable, ...]]:
    return zip(samples.digests.tolist())


def _by_file_name_label_and_part(samples: Samples) -> Iterable[tuple[Hashable, ...]]:
    return zip(_stems(samples), samples.labels.tolist(), samples.is_heldout.tolist(), strict=True)


def _by_file_name_and_label(samples: Samples) -> Iterable[tuple[Hashable, ...]]:
    return zip(_stems(samples), samples.labels.tolist(), strict=True)


def _stems(samples: Samples) -> list[bytes]:
    return [os.path.splitext(os.path.basename(name))[0] for name in samples.names.tolist()]


def _match(recorded: Samples, present: Samples, are_splits_given: bool) -> np.ndarray:
    """Pair the samples one to one, the surest pairs first. Both must number their classes alike."""
    match = np.full(len(recorded.labels), NO_MATCH)
    _pair_up(recorded, present, match, _by_name)
    # A name with other contents is no match yet, since the sample may be present under another name
    named = np.flatnonzero(match != NO_MATCH)
    match[named[_have_other_contents(recorded.digests[named], present.digests[match[named]])]] = NO_MATCH
    by_file_name = _by_file_name_label_and_part if are_splits_given else _by_file_name_and_label
    for keys in (_by_contents_label_and_part, _by_contents_and_label, _by_contents, _by_name, by_file_name):
        _pair_up(recorded, present, match, keys)
    return match


def _pair_up(recorded: Samples, present: Samples, match: np.ndarray, keys: Keys) -> None:
    """Fill the gaps in `match` with present samples that are still free and have the same key."""
    gaps = np.flatnonzero(match == NO_MATCH)
    if not len(gaps):
        return
    free = np.setdiff1d(np.arange(len(present.labels)), match)
    candidates: dict[Hashable, list[int]] = defaultdict(list)
    for index, key in zip(free[::-1].tolist(), keys(present.select(free[::-1])), strict=True):
        if key[0]:
            candidates[key].append(index)  # in reverse, so that `pop` takes the first
    for index, key in zip(gaps.tolist(), keys(recorded.select(gaps)), strict=True):
        if candidates.get(key):
            match[index] = candidates[key].pop()
