"""Open an audio file, find its streams, and hand each to its decoder.

Channels are averaged, unless they cancel each other, which gives a warning. Playlists are not followed.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from io import BytesIO
from pathlib import Path
from typing import BinaryIO, NamedTuple

import numpy as np

from benchmarks.asr.loading import pipelines
from benchmarks.asr.loading.commands import Excerpt
from benchmarks.asr.loading.sound import containers, mp3, sndfile, stream_cache
from benchmarks.asr.loading.sound.streams import Stream, read_at, search, size_of
from horovod_dpsgd.errors import DataError

USUAL_RATES = range(4_000, 400_000)
BUFFER_BYTES = 2**13  # Python's default is 16 times that, which each seek to an excerpt would read
MIN_CACHED = 2**17  # bytes. A smaller file is quickly scanned again
LARGEST_CLIP = 2**21  # bytes
MIN_JOINED = 128  # bytes of a file. Anything shorter is only a header, such as that of another Ogg track
BEGINNINGS = [  # of Ogg, FLAC, WebM and MP4, long enough not to occur by chance
    re.compile(rb"OggS\0\x02\0{8}"),
    re.compile(rb"fLaC[\0\x80]\0\0\x22"),
    re.compile(rb"\x1a\x45\xdf\xa3.{1,8}\x42\x86\x81\x01", re.DOTALL),
    re.compile(rb"\0\0\0.ftyp(M4|iso|mp4|qt|3g|dash)", re.DOTALL),
]
HEADERLESS = (".au", ".snd", ".vox", ".gsm")  # soundfile reads these even if they consist only of samples
NOT_MP3 = (b"OggS", b"fLaC", b"RIFX", b"RF64", b"riff", b"FORM", b".snd", b"NIST", b"caff")  # whatever the suffix says


class AudioFile(NamedTuple):
    path: Path
    file: BinaryIO
    streams: list[Stream]

    def decode(self, stream: Stream, begin: int, count: int, block: int) -> Iterator[np.ndarray]:
        """Yield up to `count` samples from `begin` on, as float32 [block, channels]. The last block may be shorter."""
        if stream.format == "mp3":
            return mp3.decode(self.file, stream, begin, count, block)
        if stream.format:
            return containers.decode(self.file, stream, begin, count, block)
        return sndfile.decode(self.file, stream, begin, count, block)


@contextmanager
def opened(path: Path, excerpt: Excerpt) -> Iterator[AudioFile]:
    """Raise DataError if the file cannot be opened, or if reading it fails inside the block."""
    if not path.exists():
        raise DataError(f"{path} does not exist")
    try:
        with _source(path, excerpt) as file:
            streams = _streams(path, file, excerpt)
            for stream in streams:
                if stream.rate not in USUAL_RATES:  # resampling from other rates may take minutes
                    raise DataError(f"{path} has {stream.rate:,} samples per second: its header is damaged")
                if 1 < stream.channels < (excerpt.channel or 0):
                    raise DataError(f"{path} has {stream.channels} channels, not {excerpt.channel}")
            yield AudioFile(path, file, streams)
    except (OSError, RuntimeError, TypeError) as error:  # soundfile's own errors are RuntimeErrors
        reason = getattr(error, "error_string", error)
        raise DataError(f"{path} is damaged or not an audio file of a supported format ({reason})") from error


def needs_pyav(path: Path) -> bool:
    with path.open("rb", BUFFER_BYTES) as file:
        return bool(containers.format_of(read_at(file, mp3.after_tags(file, 0), sndfile.HEADER)))


def _source(path: Path, excerpt: Excerpt) -> BinaryIO:
    """Return the file itself, or the audio that a program or an archive gives for it."""
    if excerpt.command:
        return BytesIO(pipelines.output(excerpt.command))
    with path.open("rb", BUFFER_BYTES) as file:
        if excerpt.offset is not None:
            header = read_at(file, excerpt.offset, 8)
            return BytesIO(header + file.read(int.from_bytes(header[4:], "little")))
        header = file.read(sndfile.HEADER)
    if b"embedded-shorten" in header:  # a compression of SPHERE files that soundfile does not read
        return BytesIO(pipelines.output((("sph2pipe", "-f", "wav", str(path)),)))
    return path.open("rb", BUFFER_BYTES)


def _streams(path: Path, file: BinaryIO, excerpt: Excerpt) -> list[Stream]:
    if sndfile.WAV.match(read_at(file, 0, 12)):
        return list(sndfile.wav_streams(file))
    if isinstance(file, BytesIO):
        return [sndfile.describe(file, 0, size_of(file))]
    # A table may give each of a million clips the offset 0 and its duration. These would only fill the cache
    is_read_in_parts = excerpt.begin > 0 or (excerpt.end is not None and size_of(file) > LARGEST_CLIP)
    scan = partial(_scan, path, file, is_read_in_parts)
    if is_read_in_parts and size_of(file) > MIN_CACHED:
        return stream_cache.load_or_scan(path, scan)
    return scan()


def _scan(path: Path, file: BinaryIO, with_seek_table: bool) -> list[Stream]:
    """Recognize the format by the content, since web pages often save WebM as .wav or .mp3."""
    first_byte = mp3.after_tags(file, 0)
    header = read_at(file, first_byte, sndfile.HEADER)
    name = containers.format_of(header)
    if name == "aac" and path.suffix.lower() in HEADERLESS:  # quiet samples can look like its short signature
        name = ""
    ranges = _joined_files(file, header, first_byte)
    if name:
        return [containers.describe(file, name, start, stop, with_seek_table) for start, stop in ranges]
    # An MP3 that was cut from a longer one begins anywhere in a frame
    if mp3.FRAME.match(header) or (path.suffix.lower() == ".mp3" and not header.startswith(NOT_MP3)):
        streams = list(mp3.streams(file))
        if streams:
            return streams
    return [sndfile.describe(file, start, stop) for start, stop in ranges]


def _joined_files(file: BinaryIO, header: bytes, first_byte: int) -> list[tuple[int, int]]:
    """Return the start and stop of each file that this one was joined from. Decoders would read only the first."""
    size = size_of(file)
    beginning = next((pattern for pattern in BEGINNINGS if pattern.match(header)), None)
    ranges = []
    start = 0
    position = first_byte
    while beginning and position < size:
        previous = position
        position = search(file, beginning, previous + 1)
        if previous + MIN_JOINED < position < size - MIN_JOINED:
            ranges.append((start, position))
            start = position
    return [*ranges, (start, size)]
