"""Write prepared speech (the format of `prepared.py`), with only one utterance in memory at a time."""

import csv
import hashlib
import re
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import numpy as np

from benchmarks.asr.loading.prepared import DIGESTS, FRAME_TYPES, MANIFEST, PARTS, Manifest, PartSummary, shard_files
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system.files import write_whole
from horovod_dpsgd.system.text_files import spreadsheet_text

SHARD_BYTES = 2**32  # of frames, at most: few files, but none too large to copy
PATHS_AND_NUMBERS = re.compile(r"\S*[/.\d]\S*")  # paths and numbers: ignored when messages are grouped by cause


class Utterance(NamedTuple):
    """An utterance that is ready to be written.

    Attributes:
        frames: The features, [T, D].
        states: The state of each frame, [T].
        inputs: A digest of the files it was made from.
    """

    name: str
    speaker: str
    frames: np.ndarray
    states: np.ndarray
    inputs: bytes


class UnusableUtterance(Exception):
    """An utterance is left out. The message is the reason; `detail` may add the words or the file concerned."""

    def __init__(self, reason: str, detail: str = "") -> None:
        super().__init__(reason)
        self.detail = detail


class PartWriter:
    """Writes the files of one part. `add` writes frames and states at once, `finish` the tables."""

    def __init__(self, folder: Path, dimension: int, frame_type: str) -> None:
        self.folder = folder
        self.dimension = dimension
        self.frame_type = np.dtype(frame_type).newbyteorder("<")
        self.frames_per_shard = SHARD_BYTES // (dimension * self.frame_type.itemsize)
        self.counts: np.ndarray = np.zeros(0, np.int64)
        self.skipped: list[tuple[str, str]] = []
        self._reasons: Counter[str] = Counter()
        self._utterances: list[tuple[str, str]] = []
        self._lengths: list[int] = []
        self._digests: list[int] = []
        self._shards: list[int] = []
        self._files: list[BinaryIO] = []  # the frames and the states of the last shard
        self._inputs = hashlib.sha256()
        self.made_from: dict[bytes, str] = {}  # the name of each utterance, by a digest of its name and inputs
        folder.mkdir(parents=True, exist_ok=True)

    def add(self, utterance: Utterance) -> None:
        name, speaker, frames, states, inputs = utterance
        assert frames.shape == (len(states), self.dimension)
        with np.errstate(over="ignore"):  # values that are too large for the type become infinite
            frames = frames.astype(self.frame_type, order="C")
        if not len(states) or not np.isfinite(frames).all():
            self.skip(name, "a feature that is not finite" if len(states) else "no frames")
            return
        if not self._shards or self._shards[-1] + len(states) > self.frames_per_shard:
            self._next_shard()
        frames.tofile(self._files[0])
        states.astype("<i4").tofile(self._files[1])
        self._shards[-1] += len(states)
        self._lengths.append(len(states))
        self._digests.append(int.from_bytes(hashlib.sha256(inputs).digest()[:8], "little"))
        self._utterances.append((name, speaker))
        counts = np.bincount(states, minlength=len(self.counts))
        counts[: len(self.counts)] += self.counts
        self.counts = counts
        self._inputs.update(b"\0".join([name.encode(), speaker.encode(), inputs]))
        self.made_from[hashlib.sha256(b"\0".join([name.encode(), inputs])).digest()] = name

    def skip(self, name: str, reason: str, detail: str = "") -> None:
        """Record an utterance that is left out, with the reason."""
        self._reasons[reason] += 1
        self.skipped.append((name, f"{reason}: {detail}" if detail else reason))

    def main_cause(self) -> str:
        """Describe the most frequent reason for skipping an utterance, with the first such utterance as an example."""
        ((reason, _),) = self._reasons.most_common(1)
        rows = [(name, why) for name, why in self.skipped if why.startswith(reason)]
        causes = Counter(PATHS_AND_NUMBERS.sub("", why) for _, why in rows)
        name, why = max(rows, key=lambda row: causes[PATHS_AND_NUMBERS.sub("", row[1])])
        return f"most often as {name}: {why.removeprefix(f'{reason}: ')} ({self.folder}/skipped.tsv lists all)"

    def finish(self, states: int) -> PartSummary:
        """Write the tables of this part. Its counts cover at least the states 0 to `states` - 1."""
        self._close()
        np.save(self.folder / "lengths.npy", np.array(self._lengths, np.int32))
        np.save(self.folder / DIGESTS, np.array(self._digests, np.uint64))
        self.counts = np.pad(self.counts, (0, max(states - len(self.counts), 0)))
        np.save(self.folder / "counts.npy", self.counts)
        skipped = [tuple(map(spreadsheet_text, row)) for row in self.skipped]
        for name, rows in (("utterances.tsv", self._utterances), ("skipped.tsv", skipped)):
            with (self.folder / name).open("w", newline="", encoding="utf-8") as file:
                csv.writer(file, "excel-tab", lineterminator="\n").writerows(rows)
        return PartSummary(
            utterances=len(self._lengths),
            speakers=len({speaker for _, speaker in self._utterances}),
            frames=sum(self._lengths),
            shards=self._shards,
            skipped=dict(self._reasons.most_common()),
            inputs=self._inputs.hexdigest(),
        )

    def _next_shard(self) -> None:
        self._close()
        self._files = [path.open("wb") for path in shard_files(self.folder, len(self._shards))]
        self._shards.append(0)

    def _close(self) -> None:
        for file in self._files:
            file.close()


class PreparedWriter:
    """Writes a folder of prepared speech: add utterances to each of `parts`, then call `finish`.

    Raises DataError if the folder already holds prepared speech, or cannot be written.
    """

    def __init__(
        self, folder: Path, streams: dict[str, int], frame_type: str = "float32", parts: Sequence[str] = PARTS
    ) -> None:
        assert frame_type in FRAME_TYPES
        self.folder = folder
        self.streams = streams
        self.frame_type = frame_type
        check_free(folder)
        dimension = sum(streams.values())
        self.parts = {name: PartWriter(folder / name, dimension, frame_type) for name in parts}
        self.train, self.heldout = (self.parts[name] for name in PARTS)

    def finish(
        self, data: str, made_by: dict[str, Any], silence: list[int] | None, states: int | None = None
    ) -> Manifest:
        """Write the tables and then the manifest, and return it.

        Raises DataError if a part is empty, if the parts have common utterances, or if a state is not below K.

        Args:
            states: K (default: the highest state plus 1).
        """
        highest = max(len(self.train.counts), len(self.heldout.counts))
        if states is not None and highest > states:
            raise DataError(f"state {highest - 1} occurs, but there should be {states}: 0 to {states - 1}")
        common = [name for key, name in self.heldout.made_from.items() if key in self.train.made_from]
        if common:
            raise DataError(f"{len(common):,} held-out utterances are in the training part too, as {common[0]}")
        states = states or highest
        if silence and not 0 <= min(silence) <= max(silence) < states:
            raise DataError(f"silence states {', '.join(map(str, silence))}: there are only states 0 to {states - 1}")
        manifest = Manifest(
            data,
            states,
            silence,
            self.streams,
            self.frame_type,
            {name: writer.finish(states) for name, writer in self.parts.items()},
            made_by=made_by,
        )
        for name, part in manifest.parts.items():
            if not part.utterances and name in PARTS:
                why = f"{_reasons(part)}; {self.parts[name].main_cause()}" if part.skipped else "there was none"
                raise DataError(f"no utterance of the {name} part is left: {why}")
        write_whole(self.folder / MANIFEST, manifest.text())
        return manifest


def check_free(folder: Path) -> None:
    """Raise DataError if the folder already holds prepared speech, or cannot be created."""
    if (folder / MANIFEST).exists():
        raise DataError(f"{folder} already holds prepared speech: give another --output, or remove it")
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise DataError(f"cannot write to {folder}: {error.strerror}") from error


def summary(manifest: Manifest, folder: Path) -> str:
    """Return a few lines for the user about the prepared data."""
    lines = []
    for name, part in manifest.parts.items():
        lines.append(f"{name}: {part.utterances:,} utterances of {part.speakers:,} speakers, {part.hours:.2f} h")
        if part.skipped:
            lines.append(f"  left out, {sum(part.skipped.values()):,}: {_reasons(part)} ({folder / name}/skipped.tsv)")
    lines.append(f"{manifest.states:,} states, {manifest.dimension} features per frame")
    return "\n".join(lines)


def _reasons(part: PartSummary) -> str:
    return "; ".join(f"{count:,} {reason}" for reason, count in part.skipped.items())
