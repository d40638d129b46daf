"""Find the frames of an MP3, so that soundfile decodes all of them, and can begin at any.

An MP3 is a sequence of frames without an index. The first may be a Xing frame, which has their number instead of sound.
Left alone, libsndfile stops after that number, or after a guess from the size of the first frame, and it seeks by
reading from the start. So does FFmpeg, unless it is told to seek fast: then it guesses the place, and returns other
sound. Its decoder also rounds differently, which would change the samples of stored runs.
"""

import re
from collections.abc import Iterator
from functools import cache
from typing import BinaryIO, NamedTuple

import numpy as np
import soundfile

from benchmarks.asr.loading.sound import sndfile
from benchmarks.asr.loading.sound.streams import Stream, View, read_at, search, size_of

FRAME = re.compile(rb"\xff[\xe2\xe3\xf2\xf3\xfa\xfb]")  # layer III of MPEG 2.5, 2 and 1
TAG = re.compile(rb"ID3[\x02-\x04]\0.[\0-\x7f]{4}", re.DOTALL)
FRAME_OR_TAG = re.compile(FRAME.pattern + b"|" + TAG.pattern, re.DOTALL)
TAG_HEADER = 10  # bytes
ID3V1_SIZE = 128
XING = (b"Xing", b"Info")
INSPECTED = 48  # bytes of a frame, up to the number in a Xing frame
MPEG_1 = 3
RATES = {MPEG_1: (44_100, 48_000, 32_000), 2: (22_050, 24_000, 16_000), 0: (11_025, 12_000, 8_000)}
MPEG_1_KILOBITS = (0, 32, 40, 48, 56, 64, 80, 96, 112, 128, 160, 192, 224, 256, 320, 0)
MPEG_2_KILOBITS = (0, 8, 16, 24, 32, 40, 48, 56, 64, 80, 96, 112, 128, 144, 160, 0)
LARGEST_FRAME = 1_441  # bytes
MAX_STRAY = 1_023  # bytes between two frames, after which the decoder gives up
ANY_FRAME = re.compile(rb"\xff[\xe2-\xe7\xea-\xef\xf2-\xf7\xfa-\xff][\0-\xef]")  # of any layer, as the decoder sees it
MIN_FRAMES = 4  # in a row. Fewer may be other bytes that look like frames by chance
STRIDE = 32  # frames in a row of the seek table. The decoder's rounding repeats after so many
OVERLAP = 2  # earlier frames whose sound reaches into a frame
MAX_MISSING = 0.5  # seconds by which the frames may fall short of the announced number


class Frame(NamedTuple):
    """What the first four bytes of a frame say. `data` is the offset at which its sound, or "Xing", begins."""

    rate: int
    channels: int
    samples: int
    size: int
    data: int


def streams(file: BinaryIO) -> Iterator[Stream]:
    """Yield each unbroken sequence of frames. Tags and other bytes may lie between them."""
    size = size_of(file)
    position = 0
    while position < size:
        position = after_tags(file, position)
        stream = _stream_at(file, position, size)
        if stream:
            yield stream
            position = stream.stop
        else:
            position = search(file, FRAME_OR_TAG, position + 1)


def after_tags(file: BinaryIO, position: int) -> int:
    """Skip any ID3 tags at this position."""
    while True:
        header = read_at(file, position, TAG_HEADER)
        if not TAG.match(header):
            return position
        size = 0
        for byte in header[-4:]:
            size = size << 7 | byte
        position += TAG_HEADER + size


def decode(file: BinaryIO, stream: Stream, begin: int, count: int, block: int) -> Iterator[np.ndarray]:
    count = min(count, stream.samples - begin)
    if count <= 0:
        return
    table = stream.seek_table
    # The decoder gets the first row, which it reads on opening, and then a run-up to the wanted row, because
    # a frame may keep its data in earlier frames. All rows between these are cut out.
    row, muted = _run_up(file, table, stream.row_at(begin))
    header = stream.header
    start = stream.start
    if row > 1:
        header += read_at(file, stream.start, int(table[0, 2]))
        muted_bytes = b"".join(muted)
        header += muted_bytes
        start = int(table[row, 1]) + len(muted_bytes)
        begin -= int(table[row, 0] - table[1, 0])
    if stream.header:
        claimed_size = len(stream.header) + stream.stop - stream.start  # the decoder compares it with the Xing frame's
    else:
        claimed_size = (len(table) + 1) * STRIDE * LARGEST_FRAME  # so that its guess of the length is never too short
    with _Sequential(View(file, start, stream.stop, header, claimed_size)) as sound:
        sound.read(begin, "float32")
        yield from sndfile.read_blocks(sound, 0, count, block)


class _Sequential(soundfile.SoundFile):
    """Keeps soundfile from seeking after each read. At a low bit rate, the decoder loses data in every seek."""

    def seekable(self) -> bool:
        return False


def _run_up(file: BinaryIO, table: np.ndarray, wanted: int) -> tuple[int, list[bytes]]:
    """Return the row at which to begin decoding, and its `_muted_frames`.

    It is usually the one before the wanted row. But the small frames of a pause may carry too little data for that.
    """
    for row in range(wanted - 1, 1, -1):
        start = int(table[row, 1])
        muted = _muted_frames(read_at(file, start, int(table[wanted, 1]) - start))
        if len(muted) + OVERLAP <= (wanted - row) * STRIDE:
            return row, muted
    return 0, []


def _muted_frames(rows: bytes) -> list[bytes]:
    """Return the first frames of some rows, whose data may lie before these, without their sound.

    The decoder would print an error for each of them. They still carry the data of later frames.
    """
    muted: list[bytes] = []
    carried = 0
    content = rows
    while True:
        frame = _frame(content[:4])
        if not frame:
            return muted
        checksum = 0 if content[1] & 1 else 2
        side = 4 + checksum  # where the side information begins, with the number of bytes in earlier frames
        data = frame.data + checksum
        spare_bits = 7 if content[1] >> 3 & 3 == MPEG_1 else 8
        borrowed = int.from_bytes(content[side : side + 2], "big") >> spare_bits
        if borrowed <= carried:
            return muted
        information = (borrowed << spare_bits).to_bytes(2, "big").ljust(data - side, b"\0")
        muted.append(content[:side] + information + content[data : frame.size])
        content = content[frame.size :]
        carried += frame.size - data


def _stream_at(file: BinaryIO, position: int, size: int) -> Stream | None:
    content = read_at(file, position, INSPECTED)
    first = _frame(content[:4])
    if not first:
        return None
    start = position
    announced = 0
    if content.startswith(XING, first.data):
        start += first.size
        flags = int.from_bytes(content[first.data + 4 : first.data + 8], "big")
        if flags & 1:
            announced = int.from_bytes(content[first.data + 8 : first.data + 12], "big")

    frames, bounds = _walk(file, first, start, size, announced or size)
    if frames < MIN_FRAMES:
        return None
    stream = Stream("mp3", start, bounds[-1], rate=first.rate, channels=first.channels, samples=frames * first.samples)
    first_samples = np.arange(0, frames, STRIDE) * first.samples
    stream.seek_table = np.column_stack([first_samples, bounds[:-1], np.diff(bounds)])
    if announced:
        stream.header = read_at(file, position, first.size)
        without_padding = sndfile.describe(file, position, stream.stop).samples
        stream.samples = min(without_padding, stream.samples)
        stream.is_truncated = (announced - frames) * first.samples > MAX_MISSING * first.rate
    return stream


def _walk(file: BinaryIO, like: Frame, position: int, size: int, limit: int) -> tuple[int, list[int]]:
    """Count up to `limit` whole frames of one kind. Also return where every `STRIDE`-th begins, and the last ends."""
    frames = 0
    bounds = []
    stop = position
    while frames < limit:
        content = read_at(file, position, INSPECTED)
        frame = _frame(content[:4])
        if not frame and position == stop and frames > 1:
            position = _after_stray_bytes(file, position)
            if position > stop:
                continue
        if not frame or frame.rate != like.rate or frame.channels != like.channels:
            break
        if position + frame.size > size or content.startswith(XING, frame.data):
            break
        row = None
        if frames % STRIDE == 0:
            bounds.append(position)
            row = _row_pattern(content[:2], like).match(read_at(file, position, STRIDE * LARGEST_FRAME))
        if row and frames + STRIDE <= limit:
            frames += STRIDE
            position += row.end()
        else:
            frames += 1
            position += frame.size
        stop = position
    return frames, [*bounds, stop]


@cache
def _row_pattern(first_bytes: bytes, like: Frame) -> re.Pattern[bytes]:
    """Match `STRIDE` frames of one kind and any bit rates, several times as fast as a loop over them."""
    fourth_byte = rb"[\xc0-\xff]" if like.channels == 1 else rb"[\0-\xbf]"
    choices = []
    for third_byte in range(256):
        frame = _frame(first_bytes + bytes([third_byte, 0]))
        if frame and frame.rate == like.rate:
            choices.append(rb"\x%02x%b.{%d}" % (third_byte, fourth_byte, frame.size - 4))
    not_xing = rb"(?!.{%d}(?:Xing|Info))" % like.data
    one_frame = not_xing + first_bytes + b"(?:%b)" % b"|".join(choices)
    return re.compile(b"(?:%b){%d}" % (one_frame, STRIDE), re.DOTALL)


def _after_stray_bytes(file: BinaryIO, position: int) -> int:
    """Skip what the decoder skips too: tags, and a few bytes that cannot begin a frame."""
    if read_at(file, position, 3) == b"TAG":
        position += ID3V1_SIZE
    position = after_tags(file, position)
    match = ANY_FRAME.search(read_at(file, position, MAX_STRAY + 3))
    return position + match.start() if match else position


@cache
def _frame(header: bytes) -> Frame | None:
    """Parse four bytes. Return None if they begin no frame, or one that does not state its bit rate."""
    if len(header) < 4 or not FRAME.match(header):
        return None
    version = header[1] >> 3 & 3
    rate_index = header[2] >> 2 & 3
    padding = header[2] >> 1 & 1
    channels = 1 if header[3] >> 6 == 3 else 2
    if version == MPEG_1:
        samples = 1_152
        kilobits = MPEG_1_KILOBITS[header[2] >> 4]
        side_information = 17 if channels == 1 else 32
    else:
        samples = 576
        kilobits = MPEG_2_KILOBITS[header[2] >> 4]
        side_information = 9 if channels == 1 else 17
    if not kilobits or rate_index == 3:
        return None
    rate = RATES[version][rate_index]
    size = samples * kilobits * 1_000 // (8 * rate) + padding
    return Frame(rate, channels, samples, size, len(header) + side_information)
