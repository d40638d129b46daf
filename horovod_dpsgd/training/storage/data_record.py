"""Record the samples that a run found when it began. A resume and `evaluate` use them instead of searching again.

Samples are recognized by their contents, or by their paths if the run did not search for duplicates (`find_copies`).
"""

from __future__ import annotations

import hashlib
import io
import json
import os
import uuid
import zlib
from pathlib import Path
from typing import Any, NamedTuple
from zipfile import BadZipFile

import numpy as np

from horovod_dpsgd.errors import DataError
from horovod_dpsgd.formats import FORMAT
from horovod_dpsgd.system.files import atomic_file
from horovod_dpsgd.training.storage.user_files import RECORDS

FILE = "data.npz"
UNKNOWN = 0  # in place of the digest of a sample that was not read
PROBES = 64  # samples of each part that are read if not all of them are
BLOCK = 2**14  # bytes
BLOCKS = 16  # the most blocks of a file that its digest covers
COMPRESSED = (b"\xff\xd8", b"\x89PNG")  # how JPEG and PNG begin. Any change to the pixels shows in their size or end
READING_ERRORS = (OSError, ValueError, KeyError, TypeError, EOFError, BadZipFile, zlib.error)


def digest(content: bytes) -> int:
    """Return 64 bits by which a sample is recognized under any name."""
    return int.from_bytes(hashlib.sha256(content).digest()[:8], "little")


def file_digest(path: Path | bytes) -> int:
    """Return a digest of a file's size and of some blocks, as reading all photos would take as long as an epoch."""
    try:
        with open(path, "rb", buffering=0) as file:
            size = os.fstat(file.fileno()).st_size
            first = file.read(BLOCK)
            more = min(size // BLOCK, 1 if first.startswith(COMPRESSED) else BLOCKS - 1)
            others = [os.pread(file.fileno(), BLOCK, (size - BLOCK) * (k + 1) // more) for k in range(more)]
    except OSError:  # `read` reports the reason
        return UNKNOWN
    return digest(b"".join([b"%d " % size, first, *others]))


def is_among(digests: np.ndarray, others: np.ndarray) -> np.ndarray:
    """Return a mask of the samples that are identical to one of the others."""
    return np.isin(digests, others[others != UNKNOWN])


def count_among(digests: np.ndarray, others: np.ndarray) -> int:
    """Return how many of these samples are identical to one of the others."""
    return int(is_among(digests, others).sum())


def are_complete(digests: np.ndarray) -> bool:
    """Return whether these are the digests of all readable samples, and not only of `PROBES`."""
    known = int(np.count_nonzero(digests))
    return known > PROBES or known == len(digests)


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


class ChatReading(NamedTuple):
    """How a run has turned conversations into samples, on which their digests depend.

    Attributes:
        kind: That of its digests, which only the migration tells apart.
        block_size: The option, or None for the default.
        recorded: The number of training samples in its record.
    """

    kind: int
    block_size: int | None
    recorded: int


class TrainedSamples(NamedTuple):
    """The samples that some weights were trained on, by one run or by several in turn.

    Attributes:
        digests: Uint64, of their contents.
        names: Their paths, as in `Part`. Only runs that have not read all samples add them.
        unrecorded: The runs whose samples are missing here, because they have no record.
        chat_readings: Those of the runs on conversations.
    """

    digests: np.ndarray = np.empty(0, np.uint64)
    names: np.ndarray = np.empty(0, bytes)
    unrecorded: tuple[str, ...] = ()
    chat_readings: tuple[ChatReading, ...] = ()

    @classmethod
    def of(cls, train: Part) -> TrainedSamples:
        if are_complete(train.digests):
            return cls(train.digests)
        return cls(train.digests[train.digests != UNKNOWN], train.names)

    @property
    def needs_digests(self) -> bool:
        """Whether some samples are known only by their contents, so that files must be read to recognize them."""
        return len(self.digests) > len(self.names)

    def union(self, other: TrainedSamples) -> TrainedSamples:
        digests = np.union1d(self.digests, other.digests)
        names = np.union1d(self.names, other.names)
        readings = tuple(dict.fromkeys(self.chat_readings + other.chat_readings))
        return TrainedSamples(digests, names, self.unrecorded + other.unrecorded, readings)

    def includes(self, digests: np.ndarray, names: np.ndarray | None = None) -> np.ndarray:
        """Return a mask of the samples with these digests and names that were trained on."""
        is_included = is_among(digests, self.digests)
        if names is not None and len(self.names):
            is_included |= np.isin(names, self.names)
        return is_included


class DataRecord(NamedTuple):
    """A run's data.

    Attributes:
        classes: Their names, by index.
        train: The samples that the run trains on.
        heldout: Those that it evaluates on.
        tables: The manifests that it has chosen, also for splits that it does not use, relative to the data folder.
        earlier: What the weights of `init_from` were trained on. None if the run has not looked that up.
        format: That in which it was made.
    """

    classes: tuple[str, ...]
    train: Part
    heldout: Part
    tables: tuple[str, ...] = ()
    earlier: TrainedSamples | None = None
    format: int = FORMAT

    @property
    def has_own_split(self) -> bool:
        """Whether the run has chosen its held-out part itself, from the training split."""
        return self.heldout.split == "train"

    def checksum(self) -> str:
        """Return a hash of the samples, their labels and their order. Names count only where contents are unknown."""
        checksum = hashlib.sha256(ascii(self.classes).encode())
        for part in (self.train, self.heldout):
            checksum.update(part.labels.tobytes())
            checksum.update(part.digests.tobytes())
            if not are_complete(part.digests):
                checksum.update(np.ascontiguousarray(part.names).data)
        return checksum.hexdigest()[:12]

    def to_bytes(self) -> bytes:
        """Return the contents of the record's file."""
        about: dict[str, object] = {"format": self.format, "classes": self.classes, "tables": self.tables}
        arrays: dict[str, Any] = {}
        for name, part in (("train", self.train), ("heldout", self.heldout)):
            about[name] = (part.split, part.source)
            arrays[f"{name}_names"] = part.names
            arrays[f"{name}_labels"] = part.labels
            arrays[f"{name}_digests"] = part.digests
        if self.earlier:
            about["unrecorded"] = self.earlier.unrecorded
            about["chat_readings"] = self.earlier.chat_readings
            arrays["earlier_digests"] = self.earlier.digests
            arrays["earlier_names"] = self.earlier.names
        content = io.BytesIO()
        np.savez_compressed(content, about=json.dumps(about), **arrays)
        return content.getvalue()

    @classmethod
    def from_bytes(cls, content: bytes) -> DataRecord:
        """Invert `to_bytes`. Raises one of `READING_ERRORS` for anything else, and executes nothing."""
        with np.load(io.BytesIO(content)) as stored:
            about = json.loads(stored["about"].item())

            def read_part(name: str) -> Part:
                split, source = about[name]
                return Part(split, source, stored[f"{name}_names"], stored[f"{name}_labels"], stored[f"{name}_digests"])

            earlier = None
            if "earlier_digests" in stored:
                readings = tuple(ChatReading(*each) for each in about.get("chat_readings", ()))
                unrecorded = tuple(about["unrecorded"])
                earlier = TrainedSamples(stored["earlier_digests"], stored["earlier_names"], unrecorded, readings)
            classes = tuple(about["classes"])
            tables = tuple(about["tables"])
            return cls(classes, read_part("train"), read_part("heldout"), tables, earlier, about.get("format", 1))

    def save(self, folder: Path) -> None:
        """Write the record to the folder that `Task.save_data_record` was given."""
        with atomic_file(folder / FILE, uuid.uuid4().hex) as file:
            file.write(self.to_bytes())

    @staticmethod
    def path_in(run: Path) -> Path:
        return run / RECORDS / FILE

    @classmethod
    def load(cls, run: Path | None) -> DataRecord | None:
        """Return the record of a run, or None if it has none. Raises DataError if it is damaged."""
        if run is None:
            return None
        path = cls.path_in(run)
        if not path.exists():
            return None
        try:
            return cls.from_bytes(path.read_bytes())
        except READING_ERRORS as error:
            raise DataError(f"{path} is damaged ({error}): restore it, or delete it to search the data anew") from error
