"""Decode WAV, FLAC, Ogg and the other formats of soundfile, which wraps libsndfile."""

import re
from collections.abc import Iterator
from typing import BinaryIO

import numpy as np
import soundfile

from benchmarks.asr.loading.sound.streams import Stream, View, read_at, size_of

HEADER = 4096  # bytes; the samples of a WAV begin within them
WAV = re.compile(rb"RIFF....WAVE", re.DOTALL)
LARGEST_SIZE = b"\xff" * 4
MAX_WAV_BYTES = 2**32 - 2 * HEADER  # of samples that one header can announce
# libsndfile reads what is left of a truncated file, and only notes in its log that it is
SIZE_MISMATCH = re.compile(r"(data|SSND|riff|Data Size) +: (?P<announced>\d+) \(should be (?P<present>\d+)\)")
BROKEN_OGG = ("Last page lacks an end-of-stream bit", "Junk after the last page")  # either alone is harmless
UNKNOWN_SIZE = 0x7F000000  # programs that write to a pipe announce at least so many bytes


def describe(file: BinaryIO, start: int, stop: int, header: bytes = b"") -> Stream:
    stream = Stream("", start, stop, header)
    with _open(file, stream) as sound:
        stream.rate = sound.samplerate
        stream.channels = sound.channels
        stream.samples = sound.frames
        stream.codec = sound.subtype
        stream.is_truncated = _is_truncated(sound.extra_info)
    return stream


def wav_streams(file: BinaryIO) -> Iterator[Stream]:
    """Yield the streams of a WAV, and of those that were appended to it."""
    size = size_of(file)
    start = 0
    while start < size:
        header = read_at(file, start, HEADER)
        announced_stop = start + 8 + int.from_bytes(header[4:8], "little")
        stop = announced_stop if WAV.match(read_at(file, announced_stop, 12)) else size
        before, data, after = header.partition(b"data")
        # Programs that write to a pipe, or are killed, leave a placeholder as the length of the samples. But if the
        # size of the file is correct, 0 is correct too: the WAV has no samples, and other chunks follow.
        if after.startswith((bytes(4), LARGEST_SIZE)) and announced_stop != stop:
            yield from _unfinished_wav(file, start, stop, before + data + LARGEST_SIZE)
        else:
            yield describe(file, start, stop)
        start = stop


def _unfinished_wav(file: BinaryIO, start: int, stop: int, header: bytes) -> Iterator[Stream]:
    """Yield a stream for each 4 GB, with a header that makes soundfile read to its end."""
    format_chunk = header.partition(b"fmt ")[2]
    block_align = max(int.from_bytes(format_chunk[16:18], "little"), 1)
    step = MAX_WAV_BYTES - MAX_WAV_BYTES % block_align
    for position in range(start + len(header), stop, step):
        yield describe(file, position, min(position + step, stop), header)


def decode(file: BinaryIO, stream: Stream, begin: int, count: int, block: int) -> Iterator[np.ndarray]:
    with _open(file, stream) as sound:
        yield from read_blocks(sound, begin, count, block)


def read_blocks(sound: soundfile.SoundFile, begin: int, count: int, block: int) -> Iterator[np.ndarray]:
    if begin:
        sound.seek(min(begin, sound.frames))
    while count > 0:
        samples = sound.read(min(count, block), "float32", always_2d=True)
        if not len(samples):
            return
        count -= len(samples)
        yield samples


def _open(file: BinaryIO, stream: Stream) -> soundfile.SoundFile:
    if hasattr(file, "name") and stream.stop - stream.start == size_of(file):
        return soundfile.SoundFile(file.name)  # formats without a header are recognized by their suffix
    return soundfile.SoundFile(View(file, stream.start, stream.stop, stream.header))


def _is_truncated(log: str) -> bool:
    mismatch = SIZE_MISMATCH.search(log)
    if mismatch:
        return int(mismatch["present"]) < int(mismatch["announced"]) < UNKNOWN_SIZE
    return all(line in log for line in BROKEN_OGG)
