"""Read speech data prepared by Kaldi: feature archives, i-vectors and alignments, one part at a time.

A part is a folder with these files (names can be chosen, and may be paths to other folders):

    utt2spk             UTTERANCE SPEAKER
    feats.scp ...       any number of feature streams, [T, D] for each utterance
    cmvn.scp ...        per speaker (or utterance), Kaldi's CMVN statistics; or a file with one matrix for all
    ivectors.scp        per utterance or speaker: one vector; or per utterance a matrix, a row for every 10 frames
    pdf.ark             per utterance T pdf-ids: ali-to-pdf final.mdl ark:"gunzip -c ali.*.gz|" ark:pdf.ark

With 40 FMLLR, 3 x 40 log-mel and 100 i-vector features, a frame has 260 values. The paper does not give this number,
but it matches the 216 GB that it reports for SWB-2000.
"""

from __future__ import annotations

import glob
import gzip
import hashlib
import io
import logging
import os
import re
import struct
import zlib
from collections import UserDict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

import kaldiio
import numpy as np

from benchmarks.asr.loading import pipelines
from benchmarks.asr.loading.features import normalized, with_deltas
from benchmarks.asr.loading.kaldi_tables import normalize_name, read_table
from benchmarks.asr.loading.writing import PartWriter, UnusableUtterance, Utterance
from benchmarks.common.loading.listing import resolve_path
from horovod_dpsgd.errors import DataError, RecipeError
from horovod_dpsgd.system import text_files
from horovod_dpsgd.terminal.progress import bar, say

log = logging.getLogger(__name__)

IVECTOR_PERIOD = 10  # frames for each row of an online i-vector matrix: Kaldi's default
UNREADABLE = (
    OSError,
    ValueError,
    AssertionError,
    KeyError,
    IndexError,
    EOFError,
    RuntimeError,
    TypeError,
    struct.error,
    zlib.error,
)
OFFSET_AND_ROWS = re.compile(r"(?::(\d+))?(\[[\d:, ]*\])?$")  # where an array is in an archive
BINARY = b" \0B"  # what follows the name of an array that is not written as text
MAX_NAME_BYTES = 2**12
TRANSITIONS = re.compile(r"ali\.\d+(\.gz)?")  # Kaldi's names for alignments of transition-ids, not of pdf-ids


@dataclass(frozen=True)
class Stream:
    """The features of one archive, and how they are processed, in this order.

    Attributes:
        cmvn: Subtract the mean, from the statistics in this file.
        variance: Also divide by the standard deviation.
        deltas: Append first and second deltas.
        splice: Append this many previous and following frames.
    """

    name: str
    file: str
    cmvn: str | None = None
    variance: bool = False
    deltas: bool = False
    splice: int = 0

    @classmethod
    def of(cls, text: str) -> Stream:
        """Parse NAME:FILE[:OPTION...], with the options cmvn=FILE, variance, deltas and splice=N."""
        name, _, rest = text.partition(":")
        file, *options = rest.split(":")
        keys: dict[str, str | bool | int] = {}
        for option in options:
            key, equals, value = option.partition("=")
            if key == "cmvn" and value:
                keys[key] = value
            elif key == "splice" and value.isdecimal():
                keys[key] = int(value)
            elif key in ("variance", "deltas") and not equals:
                keys[key] = True
            else:
                raise RecipeError(f"--stream {text}: unknown {option!r}; known: cmvn=FILE, variance, deltas, splice=N")
        if not name or not file:
            raise RecipeError(f"--stream {text}: NAME:FILE[:OPTION...] is expected, as logmel:feats.scp:deltas")
        if keys.get("variance") and "cmvn" not in keys:
            raise RecipeError(f"--stream {text}: variance needs cmvn=FILE, the file with the statistics")
        return cls(name, file, **keys)  # type: ignore[arg-type]

    def processed(self, frames: np.ndarray, statistics: np.ndarray | None) -> np.ndarray:
        """Return the processed frames [T, D'] of frames [T, D].

        Args:
            statistics: Kaldi's CMVN statistics, [2, D + 1].
        """
        if statistics is not None:
            frames = normalized(frames, statistics, 1e-10 if self.variance else None)
        if self.deltas:
            frames = with_deltas(frames)
        return spliced(frames, self.splice)


def spliced(frames: np.ndarray, context: int) -> np.ndarray:
    """Return frames [T, D] with their `context` neighbors on each side, [T, (2 context + 1) D].

    At the ends the first and the last frame are repeated.
    """
    places = np.arange(len(frames))[:, None] + np.arange(-context, context + 1)
    return frames[places.clip(0, len(frames) - 1)].reshape(len(frames), -1)


class Table(UserDict):
    """The arrays of an scp file by utterance or speaker, read on access. Raises DataError if that fails.

    Paths of archives may be relative to the working directory, as in Kaldi, or to the folder of the scp file or one
    above it. Commands are run as `pipelines` allows.
    """

    def __init__(self, path: Path) -> None:
        if path.suffix == ".ark":
            raise DataError(f"{path} is an archive: give the .scp file that lists its arrays (copy-feats makes one)")
        self.path = path
        self.data = read_table(path)  # where each array is, or the command that writes it
        for key, entry in self.data.items():
            try:
                if pipelines.is_command(entry):
                    pipelines.check(pipelines.parse(entry))
            except DataError as error:
                advice = f"copy-feats scp:{path} ark,scp:NEW.ark,NEW.scp writes the arrays to an archive"
                raise DataError(f"{path}, entry {key}: {error}; if you trust the table, {advice}") from error

    def __getitem__(self, key: str) -> np.ndarray:
        try:
            entry = self.data[key]
            if pipelines.is_command(entry):
                return _array(io.BytesIO(pipelines.output(pipelines.parse(entry))))
            archive, offset, rows, _ = OFFSET_AND_ROWS.split(entry, maxsplit=1)
            with open(archive if os.path.exists(archive) else resolve_path(archive, self.path.parent), "rb") as file:
                file.seek(int(offset or 0))
                return _array(file, rows or "")
        except UNREADABLE as error:
            raise _unreadable(path=self.path, error=error, key=key) from error


class KaldiPart:
    """The files of one part.

    Raises DataError if a table cannot be read.

    Args:
        ivectors: FILE or FILE:PERIOD.
        alignments: A file name or a pattern with *.
    """

    def __init__(self, folder: Path, streams: tuple[Stream, ...], ivectors: str | None, alignments: str) -> None:
        self.folder = folder
        self.streams = streams
        self.alignments = alignments
        file, _, period = (ivectors or "").partition(":")
        if period and not (period.isdecimal() and int(period)):
            raise RecipeError(f"--ivectors {ivectors}: FILE or FILE:PERIOD is expected, in frames")
        self.tables = [Table(folder / stream.file) for stream in streams]
        speakers = read_table(folder / "utt2spk")
        self.speakers = {name: normalize_name(speaker) for name, speaker in speakers.items() if speaker}
        self.statistics = [
            _statistics(folder / stream.cmvn, self.speakers.values()) if stream.cmvn else None for stream in streams
        ]
        self.ivector_table = Table(folder / file) if ivectors else None
        self.ivector_period = int(period or IVECTOR_PERIOD)

    def dimensions(self) -> dict[str, int]:
        """Return the dimension of each stream, from the first utterance that has all of them."""
        damaged = None
        reason = ""
        for name in self.tables[0]:
            try:
                streams = self._streams(name, self.tables[0][name].shape[0])
            except UnusableUtterance as problem:
                reason = reason or f"{name} has {problem}"
                continue
            except DataError as error:
                damaged = damaged or error
                continue
            return {stream: frames.shape[1] for stream, frames in streams.items()}
        raise damaged or DataError(f"no utterance of {self.folder} can be used: {reason or 'there is none'}")

    def write(self, writer: PartWriter, dimensions: dict[str, int]) -> None:
        """Write all utterances that have an alignment and all streams. The others are listed as skipped."""
        seen = set()
        say(f"reading {len(self.tables[0]):,} utterances of {self.folder}")
        with bar(str(self.folder), len(self.tables[0]), "utterance") as progress:
            for name, states in self._alignments():
                if name in seen:
                    raise DataError(f"the alignments of {self.folder} have {name} twice")
                seen.add(name)
                try:
                    writer.add(self._joined(name, states, dimensions))
                except UnusableUtterance as reason:
                    writer.skip(name, str(reason))
                except DataError as error:
                    writer.skip(name, "features that cannot be read", str(error))
                progress.update()
        for name in self.tables[0]:
            if name not in seen:
                writer.skip(name, "no alignment")

    def frames(self, name: str, dimensions: dict[str, int], length: int | None = None) -> np.ndarray:
        """Return the concatenated streams of an utterance, [T, D]. Raises UnusableUtterance if it cannot be used.

        Args:
            length: T, if an alignment gives it.
        """
        length = len(self.tables[0][name]) if length is None else length
        if not length:
            raise UnusableUtterance("no frames")
        streams = self._streams(name, length)
        different = [stream for stream, frames in streams.items() if frames.shape[1] != dimensions[stream]]
        if different:
            raise UnusableUtterance(f"another dimension in {different[0]}")
        frames = np.concatenate(list(streams.values()), 1)
        if not np.isfinite(frames).all():
            raise UnusableUtterance("a feature that is not finite")
        return frames

    def reads(self, archive: Path) -> bool:
        """Return whether one of the tables points into this file."""
        tables = [each for each in (*self.tables, *self.statistics, self.ivector_table) if isinstance(each, Table)]
        files = {(OFFSET_AND_ROWS.sub("", entry), each.path.parent) for each in tables for entry in each.data.values()}
        return any(archive.resolve() == resolve_path(file, folder).resolve() for file, folder in files)

    def _joined(self, name: str, states: np.ndarray, dimensions: dict[str, int]) -> Utterance:
        frames = self.frames(name, dimensions, len(states))
        inputs = hashlib.sha256(np.ascontiguousarray(frames, "<f4").data)
        inputs.update(np.ascontiguousarray(states, "<i4").data)
        return Utterance(name, self.speakers[name], frames, states, inputs.digest())

    def _alignments(self) -> Iterator[tuple[str, np.ndarray]]:
        names = [self.alignments]
        if "*" in self.alignments:  # Path.glob takes no absolute pattern
            names = glob.glob(self.alignments, root_dir=self.folder, recursive=True)
        paths = sorted(self.folder / name for name in names)
        if not paths:
            raise DataError(f"{self.folder} holds no {self.alignments}")
        if TRANSITIONS.fullmatch(paths[0].name):
            message = "%s is read as pdf-ids, but Kaldi's files of this name hold transition-ids: use ali-to-pdf"
            log.warning(message, paths[0])
        for path in paths:
            try:
                for name, states in Table(path).items() if path.suffix == ".scp" else _archive(path):
                    if states.ndim != 1 or not np.issubdtype(states.dtype, np.integer) or states.min(initial=0) < 0:
                        raise DataError(f"{path}: {name} is not a sequence of pdf-ids; ali-to-pdf makes them")
                    yield name, states.astype(np.int32)
            except UNREADABLE as error:
                raise _unreadable(path, error) from error

    def _streams(self, name: str, length: int) -> dict[str, np.ndarray]:
        """Return the frames [T, D] of each stream of an utterance. Raises UnusableUtterance if a stream is missing."""
        if name not in self.speakers:
            raise UnusableUtterance("no speaker in utt2spk")
        streams = {}
        for stream, table, statistics in zip(self.streams, self.tables, self.statistics, strict=True):
            if name not in table:
                raise UnusableUtterance(f"no features in {stream.name}")
            frames = table[name]
            if len(frames) != length:
                raise UnusableUtterance(f"another number of frames in {stream.name} than in the alignment")
            its = None if statistics is None else self._by_speaker(statistics, name, f"no statistics for {stream.name}")
            if its is not None and its.shape != (2, frames.shape[-1] + 1):
                raise UnusableUtterance(f"statistics of another dimension than {stream.name}")
            streams[stream.name] = stream.processed(frames, its)
        if self.ivector_table is not None:
            vectors = self._by_speaker(self.ivector_table, name, "no i-vector")
            streams["ivector"] = self._to_frames(vectors, length)
        return streams

    def _by_speaker(self, table: Mapping[str, np.ndarray], name: str, otherwise: str) -> np.ndarray:
        for key in (name, self.speakers[name]):
            if key in table:
                return table[key]
        raise UnusableUtterance(otherwise)

    def _to_frames(self, vectors: np.ndarray, length: int) -> np.ndarray:
        """Repeat an i-vector [D], or one for each period [T / period, D], for every frame: returns [T, D]."""
        if vectors.ndim == 1:
            return np.broadcast_to(vectors, (length, len(vectors)))
        if len(vectors) != -(-length // self.ivector_period):
            raise UnusableUtterance("a number of i-vectors that does not match the frames and the period")
        return vectors.repeat(self.ivector_period, 0)[:length]


def _statistics(path: Path, speakers: Iterable[str]) -> Mapping[str, np.ndarray]:
    """Return the CMVN statistics of an scp file, or of a file with one matrix for all speakers, binary or text."""
    try:
        with path.open("rb") as file:
            if file.peek().lstrip().startswith((b"\0B", b"[")):
                return dict.fromkeys(speakers, _array(file))
    except UNREADABLE as error:
        raise _unreadable(path, error) from error
    return Table(path)


def _archive(path: Path) -> Iterator[tuple[str, np.ndarray]]:
    """Yield the names and alignments of an archive, binary or text. It may be compressed by gzip, as the alignments of
    Kaldi's scripts."""
    with path.open("rb") as file:
        compressed = file.peek(2).startswith(text_files.GZIP)
        # Decompressed as a whole: kaldiio seeks back at each array, for which gzip may have to start from the beginning
        content = io.BytesIO(gzip.decompress(file.read())) if compressed else file
        if BINARY in content.read(MAX_NAME_BYTES):
            content.seek(0)
            while name := kaldiio.matio.read_token(content):
                yield normalize_name(name), _array(content)
            return
    for line in filter(str.strip, text_files.lines(path)):
        name, *numbers = line.split()
        yield normalize_name(name), np.array([number for number in numbers if number not in "[]"], np.int32)


def _array(file: BinaryIO, rows: str = "") -> np.ndarray:
    """Read the array at the file's position.

    kaldiio gets an open file, because it would hand a name with | to a shell.

    Args:
        rows: A range of it, as "[0:9]".
    """
    begin = file.tell()
    if file.read(3) == b"PKL":
        raise ValueError("a pickle can run any program, and is not read: write the arrays in Kaldi's format")
    return kaldiio.load_mat(f"file:{begin}{rows}", fd_dict={"file": file})


def _unreadable(path: Path, error: Exception, key: str = "") -> DataError:
    if isinstance(error, FileNotFoundError):
        return DataError(f"{error.filename or path} does not exist{f' ({key} of {path})' if key else ''}")
    return DataError(f"{path} is damaged or unreadable{f' at {key}' if key else ''} ({type(error).__name__}: {error})")
