"""Measure the recordings of a corpus without decoding them. The result is cached."""

import json
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from benchmarks.asr.loading import features
from benchmarks.asr.loading.layouts import RecordedUtterance
from benchmarks.asr.loading.sound.stream_cache import REVISION
from benchmarks.common import cache
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system.files import write_json
from horovod_dpsgd.terminal.installed import version
from horovod_dpsgd.terminal.progress import bar
from horovod_dpsgd.training.storage.data_record import digest

THREADS = 8  # they mostly wait for the disk
AT_ONCE = 1_000  # recordings that are handed to them
SAMPLED_BYTES = 2**14  # at each place by which a file is recognized


class Recording(NamedTuple):
    """An utterance, and what its file shows.

    Attributes:
        seconds: Its duration, or 0 if it has a problem.
        digest: Recognizes its sound and transcript under any name.
        problem: Why its sound cannot be read, or "".
    """

    utterance: RecordedUtterance
    seconds: float
    digest: int
    problem: str = ""


def measure(utterances: Sequence[RecordedUtterance]) -> list[Recording]:
    """Return a `Recording` of each utterance. Of the ranks that share a cache, only one opens the files."""
    states = [cache.key_of(_state(each)) for each in utterances]
    folder = cache.cache_folder("recordings") / cache.key_of((REVISION, version("av"), states))
    path = folder / "survey.json"
    rows = cache.load_or_create(folder, partial(_load, path), partial(_create, path, utterances), "the durations to")
    recordings = []
    for utterance, row in zip(utterances, rows, strict=True):
        recording = Recording(utterance, *row)
        if recording.problem:  # its cause may have been outside the file, such as a permission
            recording = _measure(utterance)
        recordings.append(recording)
    return recordings


def unreadable(utterance: RecordedUtterance, problem: str) -> Recording:
    return Recording(utterance, 0, digest(ascii((utterance.name, utterance.text)).encode()), problem)


def _state(utterance: RecordedUtterance) -> object:
    """Return what changes whenever the measurement of an utterance does."""
    file = None
    if utterance.audio:
        with suppress(OSError):  # `_measure` reports it
            file = cache.fingerprint([utterance.audio])
    return file, utterance.excerpt, utterance.text


def _load(path: Path) -> list[list] | None:
    try:
        return json.loads(path.read_text())
    except OSError, ValueError:  # it is made anew
        return None


def _create(path: Path, utterances: Sequence[RecordedUtterance]) -> None:
    rows = []
    with ThreadPoolExecutor(THREADS) as threads, bar("measuring", len(utterances), "recording", leave=False) as shown:
        for start in range(0, len(utterances), AT_ONCE):
            for recording in threads.map(_measure, utterances[start : start + AT_ONCE]):
                rows.append(recording[1:])
                shown.update()
    write_json(path, rows)


def _measure(utterance: RecordedUtterance) -> Recording:
    try:
        if utterance.audio is None:
            raise DataError(f"{utterance.name} has no audio file")
        seconds = features.duration(utterance.audio, utterance.excerpt)
        if not seconds:
            raise DataError(f"{utterance.audio} has no sound")
    except DataError as problem:
        return unreadable(utterance, str(problem))
    return Recording(utterance, seconds, digest_of_contents(utterance, utterance.audio))


def digest_of_contents(utterance: RecordedUtterance, path: Path) -> int:
    """Return the digest that an utterance has if its file can be decoded."""
    excerpt = utterance.excerpt
    sound = (_sample_of(path), excerpt.offset, excerpt.channel, excerpt.begin, excerpt.end)
    return digest(ascii((sound, utterance.text)).encode())


def _sample_of(path: Path) -> tuple[int, int]:
    """Return the size of a file, and a digest of three places in it. Reading all of a large corpus would take hours."""
    size = path.stat().st_size
    last = max(size - SAMPLED_BYTES, 0)
    content = b""
    with path.open("rb") as file:
        for start in (0, last // 2, last):
            file.seek(start)
            content += file.read(SAMPLED_BYTES)
    return size, digest(content)
