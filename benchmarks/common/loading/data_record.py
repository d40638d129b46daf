"""The record of the data that a run found when it began. A resume and `evaluate` use it instead of searching again."""

from __future__ import annotations

import hashlib
import json
import uuid
import zlib
from pathlib import Path
from typing import NamedTuple
from zipfile import BadZipFile

import numpy as np

from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system.files import atomic_file
from horovod_dpsgd.training.storage.run_folder import RECORDS

FILE = "data.npz"
ARRAYS = ("names", "labels", "digests")
UNKNOWN = 0  # in place of the digest of a sample that was not read


class Part(NamedTuple):
    """The N samples that a run trains on, or those that it holds out.

    Attributes:
        split: The split that they are from. It is "train" for both parts if the run has split the data itself.
        source: Their folder or tables, in words.
        names: Paths as bytes, relative to the data folder: of each sample, or of the files that hold them all.
        labels: Int64 [N], indices into the record's classes. Empty if there are no classes.
        digests: Uint64 [N], the `digest` of each sample's contents, or `UNKNOWN`.
    """

    split: str
    source: str
    names: np.ndarray
    labels: np.ndarray
    digests: np.ndarray


class DataRecord(NamedTuple):
    """A run's data. tables: those that it has chosen, also for splits that it does not use, relative to the folder."""

    classes: tuple[str, ...]
    train: Part
    heldout: Part
    tables: tuple[str, ...] = ()

    def save(self, folder: Path) -> None:
        """Write the record to the folder that `Task.save_data_record` was given."""
        parts = {"train": self.train, "heldout": self.heldout}
        about = {name: (part.split, part.source) for name, part in parts.items()}
        arrays = {f"{name}_{key}": getattr(part, key) for name, part in parts.items() for key in ARRAYS}
        text = json.dumps({"classes": self.classes, "tables": self.tables, **about})
        with atomic_file(folder / FILE, uuid.uuid4().hex) as file:
            np.savez_compressed(file, about=text, **arrays)

    @classmethod
    def load(cls, run: Path | None) -> DataRecord | None:
        """Return the record of a run, or None if it has none. Raises DataError if it is damaged."""
        if run is None or not (path := run / RECORDS / FILE).exists():
            return None
        try:
            with path.open("rb") as file, np.load(file) as stored:
                about = json.loads(stored["about"].item())
                train, heldout = (
                    Part(*about[name], *(stored[f"{name}_{key}"] for key in ARRAYS)) for name in ("train", "heldout")
                )
            return cls(tuple(about["classes"]), train, heldout, tuple(about["tables"]))
        except (OSError, ValueError, KeyError, EOFError, BadZipFile, zlib.error) as error:
            raise DataError(f"{path} is damaged ({error}): restore it, or delete it to search the data anew") from error


def digest(content: bytes) -> int:
    """Return 64 bits by which a sample is recognized under any name."""
    return int.from_bytes(hashlib.sha256(content).digest()[:8], "little")


def count_among(digests: np.ndarray, others: np.ndarray) -> int:
    """Return how many of these samples are identical to one of the others."""
    return int(np.isin(digests[digests != UNKNOWN], others[others != UNKNOWN]).sum())
