"""Describe where the sound lies in a file, and show a decoder only those bytes."""

import io
import re
from bisect import bisect_right
from dataclasses import dataclass, field
from typing import Any, BinaryIO

import numpy as np

SEARCHED_AT_ONCE = 2**16  # bytes
LONGEST_MATCH = 32


@dataclass
class Stream:
    """Sound with one encoding. A file has several streams if it was joined from others, as by `cat`.

    Attributes:
        format: "mp3", one of `containers.SIGNATURES`, or "" if soundfile recognizes it.
        start, stop: Its bytes in the file.
        header: What the decoder needs before these bytes.
        samples: Its length, in each channel.
        codec: As the decoding library calls it.
        seek_table: Int64 [N, 3], places at which decoding can begin: their sample, their byte, and their size in bytes.
    """

    format: str
    start: int
    stop: int
    header: bytes = b""
    rate: int = 0
    channels: int = 0
    samples: int = 0
    codec: str = ""
    is_truncated: bool = False
    seek_table: np.ndarray = field(default_factory=lambda: np.empty((0, 3), np.int64))

    @property
    def seconds(self) -> float:
        return self.samples / self.rate

    def row_at(self, sample: int) -> int:
        """Return the last row of the seek table that begins no later than a sample, or -1."""
        return bisect_right(self.seek_table[:, 0], sample) - 1  # NumPy's search would copy the whole column


class View(io.RawIOBase):
    """A read-only file that consists of a header and a range of another file, without a copy in memory.

    Args:
        claimed_size: A larger size to report. Reading still stops after the range, but a seek beyond it finds zeros.
    """

    def __init__(self, file: BinaryIO, start: int, stop: int, header: bytes = b"", claimed_size: int = 0) -> None:
        self._file = file
        self._start = start
        self._header = header
        self._end = len(header) + stop - start
        self._size = max(self._end, claimed_size)
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        origins = {io.SEEK_SET: 0, io.SEEK_CUR: self._position, io.SEEK_END: self._size}
        self._position = max(origins[whence] + offset, 0)
        return self._position

    def readinto(self, buffer: Any) -> int:
        position = self._position
        if position > self._end:
            content = bytes(min(len(buffer), max(self._size - position, 0)))
        else:
            count = min(len(buffer), self._end - position)
            content = self._header[position : position + count]
            self._file.seek(self._start + max(position - len(self._header), 0))
            content += self._file.read(count - len(content))
        buffer[: len(content)] = content
        self._position += len(content)
        return len(content)


def read_at(file: BinaryIO, start: int, count: int) -> bytes:
    file.seek(start)
    return file.read(count)


def size_of(file: BinaryIO) -> int:
    return file.seek(0, io.SEEK_END)


def search(file: BinaryIO, pattern: re.Pattern[bytes], start: int) -> int:
    """Return the position of the first match from `start` on, or the size of the file if there is none."""
    size = size_of(file)
    for position in range(start, size, SEARCHED_AT_ONCE):
        match = pattern.search(read_at(file, position, SEARCHED_AT_ONCE + LONGEST_MATCH))
        if match:
            return position + match.start()
    return size
