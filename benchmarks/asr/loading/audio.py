"""Prepare a corpus of audio for training: compute log-mel features and aligned states, in parallel and resumable.

In the first pass worker processes compute the features and the alignment of a few utterances at a time, and save them
as a file in the output folder's `pieces/`. Existing pieces are not computed again, unless they lack audio that could
not be read. The second pass collects each speaker's mean and variance and the states that occur. The third writes the
prepared form, and the pieces are deleted.
"""

from __future__ import annotations

import hashlib
import json
import os
import shutil
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor, as_completed
from concurrent.futures.process import BrokenProcessPool
from dataclasses import asdict, dataclass, field
from functools import cache
from importlib.metadata import version
from itertools import pairwise, starmap
from pathlib import Path
from zipfile import BadZipFile

import numpy as np
import torch

from benchmarks.asr import pauses
from benchmarks.asr.loading import alignment, features
from benchmarks.asr.loading.alignment import Aligner
from benchmarks.asr.loading.commands import WHOLE
from benchmarks.asr.loading.features import MELS
from benchmarks.asr.loading.layouts import OVERSIZED, RecordedUtterance
from benchmarks.asr.loading.prepared import SENONES, Manifest
from benchmarks.asr.loading.writing import PartWriter, PreparedWriter, UnusableUtterance, Utterance, check_free
from benchmarks.common.workers import worker_context
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system.files import atomic_file, write_whole
from horovod_dpsgd.terminal.progress import bar, say

PIECE = 16  # utterances in a piece: seconds of work
MADE_FOR = Path("pieces", "made-for")  # the fingerprint of the files and settings of the pieces
MAX_MISMATCH = 2  # frames between the lengths of features and alignment, which treat the last samples differently
UNREADABLE = "audio that cannot be read"  # retried on resume: a program or a permission may have been missing
MIN_VARIANCE = 1e-6  # so that a constant feature is not divided by about 0
STREAMS = {"logmel": MELS, "logmel-delta": MELS, "logmel-delta-delta": MELS}
Parts = dict[str, list[RecordedUtterance]]  # "train", "heldout" and maybe "test"


@dataclass(frozen=True)
class Settings:
    """How audio is prepared.

    Attributes:
        rate: Sample rate of the audio that features are computed from.
        lexicon: A file with further pronunciations.
        keep_silence: Frames of silence to keep at either end of an utterance (None: all).
    """

    rate: int = 16_000
    lexicon: Path | None = None
    keep_silence: int | None = 15


@dataclass
class Piece:
    """Features and alignments of a few utterances, concatenated: frames float32 [T, 40], states int32 [T], silence bool
    [T].

    names, speakers, lengths, inputs: one entry for each usable utterance; inputs are SHA-256 digests of audio and text.
    skipped: name, reason and detail of each utterance that cannot be used.
    """

    frames: np.ndarray
    states: np.ndarray
    silence: np.ndarray
    names: list[str] = field(default_factory=list)
    speakers: list[str] = field(default_factory=list)
    lengths: list[int] = field(default_factory=list)
    inputs: list[str] = field(default_factory=list)
    skipped: list[tuple[str, str, str]] = field(default_factory=list)

    def save(self, path: Path) -> None:
        arrays = ("frames", "states", "silence")
        words = {key: value for key, value in vars(self).items() if key not in arrays}
        with atomic_file(path, suffix=str(os.getpid())) as file:
            np.savez(file, words=np.array(json.dumps(words)), **{name: getattr(self, name) for name in arrays})

    @classmethod
    def load(cls, path: Path) -> Piece:
        try:
            with np.load(path) as arrays:
                return cls(arrays["frames"], arrays["states"], arrays["silence"], **json.loads(str(arrays["words"])))
        except (OSError, ValueError, KeyError, EOFError, BadZipFile) as error:
            raise DataError(f"{path} is damaged ({error}): remove it, and repeat the command") from error

    def utterances(self, keep_silence: int | None) -> Iterator[Utterance]:
        """Yield the utterances with deltas, [T, 120], and without their silent ends. Their states are senones."""
        spans = starmap(slice, pairwise(np.cumsum([0, *self.lengths])))
        for name, speaker, inputs, span in zip(self.names, self.speakers, self.inputs, spans, strict=True):
            kept = without_silent_ends(self.silence[span], keep_silence)
            frames = features.with_deltas(self.frames[span])
            yield Utterance(name, speaker, frames[kept], self.states[span][kept], inputs.encode())


# ---- one utterance ----

_aligner = cache(Aligner)  # one in each process


def measure(spoken: RecordedUtterance, settings: Settings) -> tuple[np.ndarray, alignment.Alignment]:
    """Return log-mel features [T, 40] and T states. Raises UnusableUtterance, and DataError for a damaged file."""
    if spoken.audio is None:
        raise UnusableUtterance("no audio")
    if spoken.is_oversized:
        raise UnusableUtterance(OVERSIZED)
    sound = features.read_audio(spoken.audio, settings.rate, spoken.excerpt)
    frames = features.log_mel(sound, settings.rate)
    if not len(frames):
        raise UnusableUtterance("no frames", f"{spoken.audio} has {len(sound)} samples")
    sound = features.resampled(sound, settings.rate, alignment.RATE)
    states, silence = _aligner(settings.lexicon).align(sound, spoken.words)
    length = min(len(frames), len(states))
    if max(len(frames), len(states)) > length + MAX_MISMATCH:
        raise UnusableUtterance("another number of frames in the features than in the alignment")
    return frames[:length], alignment.Alignment(states[:length], silence[:length])


def make_piece(path: Path, utterances: list[RecordedUtterance], settings: Settings) -> None:
    piece = Piece(np.empty((0, MELS), np.float32), np.empty(0, np.int32), np.empty(0, bool))
    for spoken in utterances:
        try:
            its_frames, its = measure(spoken, settings)
            # A recording may have hundreds of segments: reading all of it for each would take long
            whole = spoken.audio if spoken.excerpt == WHOLE else None
            digest = hashlib.sha256(whole.read_bytes() if whole else its_frames.tobytes())
        except UnusableUtterance as problem:
            piece.skipped.append((spoken.name, str(problem), problem.detail))
            continue
        except (DataError, OSError) as problem:
            piece.skipped.append((spoken.name, UNREADABLE, str(problem)))
            continue
        digest.update(" ".join(spoken.words).encode())
        piece.frames = np.concatenate([piece.frames, its_frames])
        piece.states = np.concatenate([piece.states, its.states])
        piece.silence = np.concatenate([piece.silence, its.silence])
        piece.names.append(spoken.name)
        piece.speakers.append(spoken.speaker)
        piece.lengths.append(len(its_frames))
        piece.inputs.append(digest.hexdigest())
    piece.save(path)


# ---- all utterances ----


def make_pieces(folder: Path, parts: Parts, settings: Settings, processes: int) -> dict[str, list]:
    """Return the files of each part's pieces. Those that do not exist are computed first."""
    files: dict[str, list[Path]] = {name: [] for name in parts}
    missing: list[tuple[Path, list[RecordedUtterance]]] = []
    for name, utterances in parts.items():
        for start in range(0, len(utterances), PIECE):
            path = folder / f"{name}-{start:08}.npz"
            work = utterances[start : start + PIECE]
            files[name].append(path)
            if not path.exists() or any(reason == UNREADABLE for _, reason, _ in Piece.load(path).skipped):
                missing.append((path, work))
    total = sum(map(len, parts.values()))
    cached = total - sum(len(work) for _, work in missing)
    earlier = f", {cached:,} of which are done already" if cached else ""
    say(f"computing features and alignments of {total:,} recordings{earlier}")
    with bar("features and alignments", total, "recording", cached) as progress:
        for done in _work(missing, settings, min(processes, len(missing))):
            progress.update(done)
    return files


def _work(missing: list[tuple[Path, list[RecordedUtterance]]], settings: Settings, processes: int) -> Iterator[int]:
    """Compute the missing pieces, and yield the number of utterances of each when it is done."""
    if processes <= 1:
        for path, utterances in missing:
            make_piece(path, utterances, settings)
            yield len(utterances)
        return
    # One thread for each process: by default there is a process for each core
    with ProcessPoolExecutor(processes, worker_context(), torch.set_num_threads, (1,)) as pool:
        jobs = {pool.submit(make_piece, path, work, settings): len(work) for path, work in missing}
        try:
            for job in as_completed(jobs):
                job.result()
                yield jobs[job]
        except BrokenProcessPool as error:
            raise DataError("a worker was killed (out of memory?); repeat the command to resume") from error
        finally:
            pool.shutdown(cancel_futures=True)


# ---- the prepared form ----


def prepare(output: Path, parts: Parts, settings: Settings, processes: int, title: str, frame_type: str) -> Manifest:
    """Prepare the parts, and return the manifest. An interrupted call is continued if files and settings are the same.

    Raises DataError if the folder holds pieces of other files or settings, or if no utterance can be used.
    """
    _aligner(settings.lexicon)  # first, so that a bad lexicon is reported before the work starts
    check_free(output)
    folder = output / MADE_FOR.parent
    with bar("looking for earlier work", unit=""):
        _check_same(folder, parts, settings)
        files = make_pieces(folder, parts, settings, processes)
    say(f"normalizing the features and writing them to {output}")
    writer = PreparedWriter(output, STREAMS, frame_type, list(parts))
    heldout_split = parts["heldout"][0].split
    senones, silence = _write(writer.parts, files, settings.keep_silence, drops_copies=heldout_split == "train")
    np.save(output / SENONES, senones)
    made_by = {
        "heldout_split": heldout_split,
        "has_digital_silence": _has_digital_silence(files["train"], settings.keep_silence),
        **{key: str(value) if isinstance(value, Path) else value for key, value in asdict(settings).items()},
        **{name: version(name) for name in ("pocketsphinx", "soundfile", "torchaudio")},
    }
    manifest = writer.finish(title, made_by, silence, states=len(senones) or None)
    shutil.rmtree(folder)
    return manifest


def _write(
    writers: dict[str, PartWriter], files: dict[str, list[Path]], keep_silence: int | None, drops_copies: bool
) -> tuple[np.ndarray, list[int]]:
    """Write the pieces of all parts. Return the senone of each state, and the states that are silence.

    Args:
        drops_copies: Whether to leave copies of held-out utterances out of training.
    """
    pieces = [(part, path) for part, paths in files.items() for path in paths]
    speakers: dict[tuple[str, str], np.ndarray] = defaultdict(lambda: np.zeros((2, sum(STREAMS.values()) + 1)))
    occurring = {part: np.empty(0, np.int32) for part in files}
    silent = np.empty(0, np.int32)
    held_out: set[bytes] = set()
    with bar("writing", 2 * len(pieces), "file") as progress:
        for part, path in pieces:  # the statistics of all utterances are needed before the first can be written
            piece = Piece.load(path)
            silent = np.union1d(silent, piece.states[piece.silence])
            for utterance in piece.utterances(keep_silence):
                speakers[part, utterance.speaker] += features.statistics(utterance.frames)
                occurring[part] = np.union1d(occurring[part], utterance.states)
                if part == "heldout" and drops_copies:
                    held_out.add(utterance.inputs)
            progress.update()
        senones = np.union1d(occurring["train"], occurring["heldout"])
        with_test = np.concatenate([senones, np.setdiff1d(occurring.get("test", senones), senones)])
        if "test" in writers:
            np.save(writers["test"].folder / SENONES, with_test)
        order = with_test.argsort()
        for part, path in pieces:
            piece = Piece.load(path)
            for utterance in piece.utterances(keep_silence):
                if part == "train" and utterance.inputs in held_out:
                    writers[part].skip(utterance.name, "a copy of a held-out utterance")
                    continue
                sums = speakers[part, utterance.speaker]
                frames = features.normalized(utterance.frames, sums, MIN_VARIANCE).astype(np.float32)
                states = order[with_test.searchsorted(utterance.states, sorter=order)]
                writers[part].add(utterance._replace(frames=frames, states=states))
            for skipped in piece.skipped:
                writers[part].skip(*skipped)
            progress.update()
    return senones, np.flatnonzero(np.isin(senones, silent)).tolist()


def _has_digital_silence(pieces: list[Path], keep_silence: int | None) -> bool:
    """Return whether most utterances keep some, as synthesized ones do. A model of these expects it in its inputs."""
    some = (each for path in pieces[:: 1 + len(pieces) // 10] for each in Piece.load(path).utterances(keep_silence))
    found = [bool(pauses.digital_silence(utterance.frames[:, :MELS]).any()) for utterance in some]
    return 2 * sum(found) > len(found)


def without_silent_ends(silence: np.ndarray, frames: int | None) -> slice:
    """Return the slice of an utterance that leaves `frames` frames of silence at each end (None: all).

    Args:
        silence: Bool [T], whether each frame is silence.
    """
    speech = np.flatnonzero(~silence)
    if frames is None or not len(speech):
        return slice(0, len(silence))
    return slice(max(speech[0] - frames, 0), speech[-1] + 1 + frames)


def was_begun(output: Path, parts: Parts, settings: Settings) -> bool:
    """Return whether `output` holds an interrupted preparation of these parts."""
    return (output / MADE_FOR).is_file() and (output / MADE_FOR).read_text() == _fingerprint(parts, settings)


def _fingerprint(parts: Parts, settings: Settings) -> str:
    key = hashlib.sha256(repr((PIECE, settings.rate, version("pocketsphinx"))).encode())
    if settings.lexicon:
        key.update(settings.lexicon.read_bytes() if settings.lexicon.is_file() else b"")
    for name, utterances in parts.items():
        for spoken in utterances:
            stat = spoken.audio.stat() if spoken.audio and spoken.audio.exists() else None
            key.update(repr(spoken.excerpt).encode() if spoken.excerpt != WHOLE else b"")
            key.update(repr((name, spoken, stat and (stat.st_size, stat.st_mtime_ns))).encode())
    return key.hexdigest()


def _check_same(folder: Path, parts: Parts, settings: Settings) -> None:
    """Raise DataError if the folder has pieces of other files or settings."""
    path = folder / MADE_FOR.name
    key = _fingerprint(parts, settings)
    try:
        if not path.exists():
            folder.mkdir(parents=True, exist_ok=True)
            write_whole(path, key)
        elif path.read_text() != key:
            raise DataError(f"{folder} was made with other files or settings: remove it, or give another --output")
    except OSError as error:
        raise DataError(f"cannot write to {folder}: {error.strerror}") from error
