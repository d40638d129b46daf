"""Read prepared speech: the format that training reads, whether it was made from audio or from Kaldi's files.

    PREPARED/
      manifest.json           describes the data (`Manifest`); written last: a folder without it is incomplete
      train/ heldout/ test/   the parts; test exists if the corpus has such a split beside the held-out one
        frames-0000.bin ...   [frames, dimension], float32 or float16, utterance after utterance, little-endian
        states-0000.bin ...   [frames], int32: the tied state of each of these frames
        lengths.npy           int32 [utterances]: frames of each, in order; no utterance is split between files
        counts.npy            int64 [states]: how many frames of the part are in each state
        utterances.tsv        name and speaker of each, in the same order
        digests.npy           uint64 [utterances]: of what each was made from, to recognize it in other data
        skipped.tsv           name and reason of each utterance that was left out

The features of a frame are those of all streams, in the manifest's order. The files are mapped into memory and never
read as a whole, so a training set may be larger than memory.

The test part must not change the model. So senones that occur only there follow the K states, in test/senones.npy.
"""

from __future__ import annotations

import json
import mmap
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from horovod_dpsgd.errors import DataError

FORMAT = 1
MANIFEST = "manifest.json"
SENONES = "senones.npy"  # of prepared audio: the senone of each state in the aligner's model
DIGESTS = "digests.npy"
PARTS = ("train", "heldout")  # that every folder has
FRAME_TYPES = ("float32", "float16")


@dataclass(frozen=True)
class PartSummary:
    """The description of one part of prepared speech.

    Attributes:
        shards: Frames in each pair of files.
        skipped: How many utterances were left out, by reason.
        inputs: SHA-256 of everything the part was made from (names, speakers, audio or features, and transcripts or
            alignments).
    """

    utterances: int
    speakers: int
    frames: int
    shards: list[int]
    skipped: dict[str, int]
    inputs: str

    @property
    def hours(self) -> float:
        return self.frames / 360_000  # 100 frames per second


@dataclass(frozen=True)
class Manifest:
    """The description of a folder of prepared speech.

    Attributes:
        streams: The dimension of each by its name.
        states: Number of tied states K.
        silence: The states that are silence (None: unknown).
        made_by: Settings and versions of the preparation.
    """

    data: str
    states: int
    silence: list[int] | None
    streams: dict[str, int]
    frame_type: str
    parts: dict[str, PartSummary]
    made_by: dict[str, Any] = field(default_factory=dict)
    format: int = FORMAT

    @property
    def dimension(self) -> int:
        return sum(self.streams.values())

    @property
    def is_from_audio(self) -> bool:
        return "rate" in self.made_by

    @property
    def heldout_split(self) -> str:
        """The split of the corpus that was held out, or "train" for some of its speakers."""
        return self.made_by.get("heldout_split", "valid")

    @property
    def names_heldout_split(self) -> bool:
        return "heldout_split" in self.made_by

    def part_of(self, split: str) -> str | None:
        """Return the part that holds a split of the corpus, if any does."""
        if split in self.parts and self.parts[split].utterances:
            return split
        may_be_held_out = split == "test" and not self.names_heldout_split
        return "heldout" if split == self.heldout_split or may_be_held_out else None

    @property
    def kaldi_streams(self) -> list[str]:
        """The values of --stream."""
        return self.made_by.get("streams") or ["feats:feats.scp"]

    def describe_features(self) -> str:
        """Return the settings that determine the features and their normalization, without the names of files."""
        if self.is_from_audio:
            kept = self.made_by["keep_silence"]
            return f"audio with --rate {self.made_by['rate']} --keep-silence {-1 if kept is None else kept}"
        options = [sorted(word.partition("=")[0] for word in text.split(":")[2:]) for text in self.kaldi_streams]
        return f"Kaldi's streams of the dimensions {list(self.streams.values())} with the options {options}"

    def text(self) -> str:
        return json.dumps(asdict(self), indent=1) + "\n"

    @classmethod
    def read(cls, folder: Path) -> Manifest:
        """Read the manifest of a folder. Raises DataError if it is missing, damaged or of another format version."""
        path = folder / MANIFEST
        try:
            keys = json.loads(path.read_text())
            if keys.get("format") != FORMAT:
                raise DataError(f"{path} is of format {keys.get('format')}, not {FORMAT}: prepare the data again")
            keys.pop("levels", None)  # some manifests have these losses for all held-out frames; a run computes its own
            parts = {name: PartSummary(**part) for name, part in keys.pop("parts").items()}
            manifest = cls(parts=parts, **keys)
        except FileNotFoundError as error:
            raise DataError(
                f"{folder} does not hold prepared speech (no {MANIFEST}); benchmarks/asr/prepare.py makes it"
            ) from error
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
            raise DataError(f"{path} is damaged or unreadable ({error})") from error
        missing = set(PARTS) - manifest.parts.keys()
        if missing:
            raise DataError(f"{path} lacks the part {', '.join(sorted(missing))}")
        return manifest


def shard_files(folder: Path, number: int) -> tuple[Path, Path]:
    """Return the paths of the frames and of the states of a shard."""
    return folder / f"frames-{number:04}.bin", folder / f"states-{number:04}.bin"


class MappedRows:
    """The rows of an array whose shards are files. They are mapped read-only, and pages are read on first access.

    Raises DataError if a file is missing or has the wrong size.

    Args:
        rows: Their number in each file.
    """

    def __init__(self, files: Sequence[Path], rows: Sequence[int], row_type: np.dtype) -> None:
        self._row_bytes = row_type.itemsize
        self._firsts = np.cumsum([0, *rows[:-1]])  # number of the first row in each shard
        self._mapped = [_map(file, count * self._row_bytes) for file, count in zip(files, rows, strict=True)]
        self._arrays = [np.frombuffer(mapped, row_type) for mapped in self._mapped]

    def sequences(self, starts: np.ndarray, length: int) -> list[np.ndarray]:
        """Return views of the `length` rows from each of `starts` on. A sequence must lie within one shard.

        The operating system is asked to read them ahead, all at once instead of page by page.
        """
        shards = np.searchsorted(self._firsts, starts, side="right") - 1
        views = []
        for shard, first in zip(shards.tolist(), (starts - self._firsts[shards]).tolist(), strict=True):
            page = first * self._row_bytes // mmap.PAGESIZE * mmap.PAGESIZE
            self._mapped[shard].madvise(mmap.MADV_WILLNEED, page, (first + length) * self._row_bytes - page)
            views.append(self._arrays[shard][first : first + length])
        return views


def _map(path: Path, size: int) -> mmap.mmap:
    try:
        with path.open("rb") as file:
            nbytes = path.stat().st_size
            if nbytes != size:
                raise DataError(f"{path} has {nbytes} bytes, not {size}: it is damaged, or the copy is incomplete")
            mapped = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    except OSError as error:
        raise DataError(f"{path} cannot be read ({error.strerror})") from error
    mapped.madvise(mmap.MADV_RANDOM)  # sub-sequences are read in random order: no automatic read-ahead
    return mapped


class Part:
    """The mapped frames and states of one part.

    Raises DataError, with its name, if a file is missing or has the wrong size.

    Attributes:
        lengths: Frames of each utterance.
    """

    def __init__(self, folder: Path, manifest: Manifest, name: str) -> None:
        folder = folder / name
        shards = manifest.parts[name].shards
        self.lengths = load_array(folder / "lengths.npy")
        if self.lengths.sum() != sum(shards):
            raise DataError(f"{folder / 'lengths.npy'} does not match the {sum(shards)} frames in this folder")
        files = [shard_files(folder, number) for number in range(len(shards))]
        frame = np.dtype((manifest.frame_type, (manifest.dimension,))).newbyteorder("<")
        self.frames = MappedRows([frames for frames, _ in files], shards, frame)
        self.states = MappedRows([states for _, states in files], shards, np.dtype("<i4"))

    def utterances(self, rows: MappedRows, shard: int = 0, shards: int = 1) -> Iterator[np.ndarray]:
        """Yield the `frames` or `states` of every `shards`-th utterance from `shard` on."""
        starts = np.cumsum(self.lengths, dtype=np.int64) - self.lengths
        for number in range(shard, len(starts), shards):
            yield from rows.sequences(starts[number : number + 1], int(self.lengths[number]))


class SubSequences:
    """The utterances of a part, cut into non-overlapping sequences of `length` frames.

    The last frames of an utterance are left out if they are fewer than `length`.
    """

    def __init__(self, part: Part, length: int) -> None:
        self.part = part
        self.length = length
        self._first_frames = np.cumsum(part.lengths, dtype=np.int64) - part.lengths
        in_each = part.lengths // length
        self._firsts = np.cumsum(in_each, dtype=np.int64) - in_each  # numbers of each utterance's first sub-sequence
        self._count = int(in_each.sum())

    def __len__(self) -> int:
        return self._count

    def take(self, numbers: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return frames, float32 [B, length, D], and states, int64 [B, length], of the sub-sequences `numbers` [B]."""
        starts = self._starts(numbers)
        frames, states = (rows.sequences(starts, self.length) for rows in (self.part.frames, self.part.states))
        return np.array(frames, np.float32), np.array(states, np.int64)

    def counts(self, numbers: np.ndarray, states: int) -> np.ndarray:
        """Count the frames of these sub-sequences in each state, int64 [states]."""
        sequences = self.part.states.sequences(self._starts(numbers), self.length)
        return np.bincount(np.concatenate(sequences), minlength=states)

    def _starts(self, numbers: np.ndarray) -> np.ndarray:
        """Return the number of the first frame of each sub-sequence."""
        # side="right" skips utterances that are too short for a sub-sequence, which repeat a value in `_firsts`
        utterances = np.searchsorted(self._firsts, numbers, side="right") - 1
        return self._first_frames[utterances] + (numbers - self._firsts[utterances]) * self.length


class Prepared:
    """An opened folder of prepared speech. Raises DataError if it is damaged or is something else.

    Args:
        split: The split of the corpus that `heldout` is to stand for.

    Attributes:
        scored: The name of the part that holds it.
    """

    def __init__(self, folder: Path, split: str = "heldout") -> None:
        self.folder = folder
        self.manifest = Manifest.read(folder)
        scored = self.manifest.part_of(split)
        if not scored:
            raise DataError(
                f"no part of {folder} is known to be the {split} split. Without --split, its held-out part is scored. "
                "For other data, repeat prepare with --heldout DATA --output OTHER, and give only --data-dir OTHER"
            )
        self.scored = scored
        self.train, self.heldout = (Part(folder, self.manifest, name) for name in ("train", scored))

    def digests(self, part: str) -> np.ndarray:
        """Return the digests of a part's utterances, or none if they were not stored."""
        path = self.folder / part / DIGESTS
        return load_array(path) if path.exists() else np.empty(0, np.uint64)

    def counts(self, part: str) -> np.ndarray:
        """Return how many frames of the part are in each state, int64 [states]."""
        return load_array(self.folder / part / "counts.npy")

    def senones(self) -> np.ndarray:
        """Return the senone of each state, if the speech was prepared from audio."""
        return load_array((self.folder / "test" if self.scored == "test" else self.folder) / SENONES)


def load_array(path: Path) -> np.ndarray:
    try:
        return np.load(path)
    except (OSError, ValueError, EOFError) as error:
        raise DataError(f"{path} is damaged or unreadable ({error})") from error
