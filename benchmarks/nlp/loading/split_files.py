"""The files of a run's training and held-out text, and their place in its `DataRecord`."""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

import numpy as np

from benchmarks.common.loading import tables
from benchmarks.nlp.loading.texts import Text
from horovod_dpsgd.training.storage.data_record import DataRecord, Part


class SplitFiles(NamedTuple):
    """The files of a run's training and held-out text.

    Attributes:
        data: The file or folder that the user gave.
        folder: The one in it that has the splits.
        heldout: None if a part of the training text is held out.
        split: The name of that split otherwise.
    """

    data: Path
    folder: Path
    train: Text
    heldout: Text | None
    split: str

    def part(self, name: str, digests: np.ndarray, labels: Iterable[int] = ()) -> Part:
        """Return the record of "train" or "heldout"."""
        text, split = (self.heldout, self.split) if name == "heldout" and self.heldout else (self.train, "train")
        # Files whose names do not tell their format, such as the hub's blobs, have to be searched for again
        paths = text.paths if text.reader is tables.reader_of(text.paths[0]) else ()
        names = np.array([os.fsencode(os.path.relpath(path, self.data)) for path in paths], bytes)
        return Part(split, os.path.relpath(self.folder, self.data), names, np.fromiter(labels, np.int64), digests)

    @classmethod
    def recorded(cls, record: DataRecord | None, data: Path) -> SplitFiles | None:
        """Return those of a run's files that `data` has, or None if it lacks a whole part."""
        if not record:
            return None
        found = [tuple(filter(Path.is_file, paths_of(part, data))) for part in (record.train, record.heldout)]
        if not all(found):
            return None
        train, heldout = (Text(paths, tables.reader_of(paths[0])) for paths in found)
        split = record.heldout.split
        return cls(data, data / record.train.source, train, None if split == "train" else heldout, split)


def paths_of(part: Part, data: Path) -> list[Path]:
    return [data / os.fsdecode(name) for name in part.names]
