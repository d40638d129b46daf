"""Decode M4A, MP4, WebM and other formats that soundfile lacks with PyAV, which wraps FFmpeg.

FFmpeg's own seeking takes longer in a longer file: it parses the whole index of an MP4 on opening, and a browser's WebM
has no index. So a part is decoded from its packets alone, which the seek table locates.
"""

import re
from array import array
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import groupby
from typing import Any, BinaryIO

import numpy as np

from benchmarks.asr.loading.sound import amr
from benchmarks.asr.loading.sound.streams import Stream, View, read_at
from horovod_dpsgd.errors import DataError

# By the names of FFmpeg's demuxers. It never chooses one itself, since some open the files and URLs in a playlist
SIGNATURES = {
    "mp4": rb"....(ftyp|moov|mdat|wide)",
    "matroska": rb"\x1a\x45\xdf\xa3",
    "aac": rb"\xff[\xf0\xf1\xf8\xf9]",
    "asf": rb"\x30\x26\xb2\x75",
    "amr": rb"#!AMR",
}
NO_OTHER_INPUTS = {"protocol_whitelist": "none"}
RUN_UP = 1  # seconds that are decoded before a part, since a decoder has a state
ROUNDING = 0.002  # seconds by which the difference of two timestamps may be off. WebM has whole milliseconds
MIN_GAP = 0.2  # seconds without packets that become silence, as while a microphone was muted
MAX_GAP = 3_600  # a longer one is a damaged timestamp
MAX_MISSING = 0.5  # seconds by which the packets may fall short of the announced duration
PACKET_OFFSET = 2**14  # bytes after its reported position within which the data of a packet begin
AAC_RATES = (96_000, 88_200, 64_000, 48_000, 44_100, 32_000, 24_000, 22_050, 16_000, 12_000, 11_025, 8_000, 7_350)
AAC_PACKET = 1_024  # samples

Packets = Iterator[tuple[int, Any]]  # each with the number of its first sample


def format_of(header: bytes) -> str:
    """Return the format of a file that begins with these bytes, or "" if it is none of `SIGNATURES`."""
    for name, signature in SIGNATURES.items():
        if re.match(signature, header, re.DOTALL):
            return name
    return ""


def describe(file: BinaryIO, name: str, start: int, stop: int, with_seek_table: bool) -> Stream:
    stream = Stream(name, start, stop)
    with _pyav(file) as av, _track(av, file, stream) as track:
        stream.codec = track.codec_context.name
        stream.header = track.codec_context.extradata or b""
        stream.rate = track.codec_context.sample_rate
        stream.channels = len(track.codec_context.layout.channels)
        if name == "mp4" and track.frames and track.duration and not with_seek_table:
            stream.samples = round(track.duration * track.time_base * stream.rate)
            return stream

        rows = array("q")
        samples_per_tick = float(track.time_base * stream.rate)
        for sample, packet in _demuxed(av, file, stream, track):
            stream.samples = max(stream.samples, sample + round((packet.duration or 0) * samples_per_tick))
            if with_seek_table:
                rows.extend((sample, _locate(file, stream, packet), packet.size))
        table = np.array(rows, np.int64).reshape(-1, 3)
        # WMA's decoder needs parameters that PyAV cannot set, so it is always read from the start
        if name != "asf" and (table[:, 1] >= 0).all():
            stream.seek_table = table

        container = track.container
        if name in ("mp4", "matroska") and len(container.streams) == 1 and container.duration:
            announced = (container.duration - (container.start_time or 0)) / av.time_base
            stream.is_truncated = stream.samples < (announced - MAX_MISSING) * stream.rate
    return stream


def decode(file: BinaryIO, stream: Stream, begin: int, count: int, block: int) -> Iterator[np.ndarray]:
    waiting = []
    held = 0
    for samples in _samples_from(file, stream, begin):
        waiting.append(samples[:count])
        held += len(waiting[-1])
        count -= len(waiting[-1])
        while held >= block:
            joined = np.concatenate(waiting)
            yield joined[:block]
            waiting = [joined[block:]]
            held -= block
        if not count:
            break
    if held:
        yield np.concatenate(waiting)


def _samples_from(file: BinaryIO, stream: Stream, begin: int) -> Iterator[np.ndarray]:
    """Yield the sound from a sample on, in short arrays [samples, channels]."""
    with _pyav(file) as av, ExitStack() as stack:
        first_row = stream.row_at(begin - RUN_UP * stream.rate)
        if first_row > 0:
            decoder = _decoder(av, stream)
            packets = _from_seek_table(av, file, stream, first_row)
            position = int(stream.seek_table[stream.row_at(begin), 0])
            for _ in range(first_row, stream.row_at(begin)):
                _frames(av, decoder, next(packets)[1])
        else:
            # `_demuxed` uses up the decoder of its own track
            decoder = stack.enter_context(_track(av, file, stream)).codec_context
            packets = _demuxed(av, file, stream, stack.enter_context(_track(av, file, stream)))
            position = 0

        for sample, sound in _converted(av, stream, _decoded(av, decoder, packets)):
            if sample - position > MIN_GAP * stream.rate:
                for second in range(max(position, begin), sample, stream.rate):
                    yield np.zeros((min(stream.rate, sample - second), stream.channels), np.float32)
                position = sample
            if position + len(sound) > begin:
                yield sound[max(begin - position, 0) :]
            position += len(sound)


def _decoded(av: Any, decoder: Any, packets: Packets) -> Iterator[tuple[int, Any]]:
    """Yield the frames, each with the first sample of its packet."""
    sample = 0
    for sample, packet in packets:
        try:
            frames = _frames(av, decoder, packet)
        except av.FFmpegError:
            if next(packets, None):
                raise
            return  # a recorder that is killed leaves half a packet at the end
        for frame in frames:
            yield sample, frame
    for frame in decoder.decode(None):
        yield sample, frame


def _frames(av: Any, decoder: Any, packet: Any) -> list[Any]:
    if decoder.name in amr.SPEECH_SIZES and len(decoder.layout.channels) == 1:
        return list(amr.decode(av, decoder, bytes(packet)))
    return decoder.decode(packet)


def _converted(av: Any, stream: Stream, frames: Iterator[tuple[int, Any]]) -> Iterator[tuple[int, np.ndarray]]:
    """Turn frames into float32 [samples, channels]. Their rate and channels may change, as in a broadcast."""
    for _, alike in groupby(frames, lambda each: (each[1].sample_rate, each[1].layout.name)):
        resampler = av.AudioResampler("flt", f"{stream.channels}c", stream.rate)
        for sample, frame in alike:
            frame.pts = None
            for converted in resampler.resample(frame):
                yield sample, converted.to_ndarray().reshape(-1, stream.channels)


def _demuxed(av: Any, file: BinaryIO, stream: Stream, track: Any) -> Packets:
    """Return all packets. Samples count from the first that the decoder gives, which drops the encoder's delay."""
    packets = (packet for packet in track.container.demux(track) if packet.size)
    if stream.format == "aac":
        return _by_aac_headers(packets, stream.rate)
    return _by_timestamps(av, file, stream, packets, float(track.time_base * stream.rate))


def _by_aac_headers(packets: Iterator[Any], rate: int) -> Packets:
    """Raw AAC has no timestamps, and those that FFmpeg makes up are wrong after a change of the sample rate."""
    seconds = 0.0
    for packet in packets:
        yield round(seconds * rate), packet
        rate_index = int.from_bytes(bytes(packet)[2:3], "big") >> 2 & 15
        if rate_index < len(AAC_RATES):
            seconds += AAC_PACKET / AAC_RATES[rate_index]


def _by_timestamps(av: Any, file: BinaryIO, stream: Stream, packets: Iterator[Any], samples_per_tick: float) -> Packets:
    lengths: list[int] = []  # of the first packet with sound, which may be trimmed, and of a whole one
    origin = 0
    sample = 0
    for packet in packets:
        if len(lengths) < 2:
            sample = sum(lengths)
            origin = packet.pts or 0
            length = sum(frame.samples for frame in _frames(av, packet.stream.codec_context, packet))
            if length:
                lengths.append(length)
        elif packet.pts is None:
            sample += lengths[1]
        else:
            previous = sample
            sample = lengths[0] + _unrounded((packet.pts - origin) * samples_per_tick, lengths[1], stream.rate)
            if sample - previous > MAX_GAP * stream.rate:
                raise DataError(f"{file.name} is damaged: its timestamps jump by more than {MAX_GAP:,} s")
        yield sample, packet


def _unrounded(samples: float, per_packet: int, rate: int) -> int:
    """Return the samples between two timestamps: those of whole packets, if only rounding speaks against it."""
    whole = round(samples / per_packet) * per_packet
    return whole if abs(samples - whole) < ROUNDING * rate else round(samples)


def _from_seek_table(av: Any, file: BinaryIO, stream: Stream, first_row: int) -> Packets:
    for row in stream.seek_table[first_row:]:
        sample, position, size = row.tolist()
        packet = av.Packet(size)  # FFmpeg allocates it, with the padding that its decoders need
        packet.update(read_at(file, position, size))
        yield sample, packet


def _locate(file: BinaryIO, stream: Stream, packet: Any) -> int:
    """Return where the data of a packet are in the file, or -1 if they are not stored in one piece."""
    position = stream.start + (packet.pos or 0)
    offset = read_at(file, position, PACKET_OFFSET + packet.size).find(bytes(packet))
    return position + offset if offset >= 0 else -1


def _decoder(av: Any, stream: Stream) -> Any:
    decoder = av.CodecContext.create(stream.codec, "r")
    decoder.extradata = stream.header or None
    decoder.sample_rate = stream.rate
    decoder.layout = f"{stream.channels}c"
    return decoder


@contextmanager
def _track(av: Any, file: BinaryIO, stream: Stream) -> Iterator[Any]:
    """Open the first audio track."""
    view = View(file, stream.start, stream.stop)
    with av.open(view, "r", stream.format, container_options=NO_OTHER_INPUTS) as container:
        tracks = [track for track in container.streams.audio if track.codec_context]
        if not tracks:
            raise DataError(f"{file.name} has no audio track that can be decoded")
        yield tracks[0]


@contextmanager
def _pyav(file: BinaryIO) -> Iterator[Any]:
    """Import PyAV, which other formats do without, and turn its errors in the block into DataError."""
    try:
        import av
    except ImportError as error:
        raise DataError(f"{file.name} has a format that needs PyAV: pip install av, or convert it to FLAC") from error
    try:
        yield av
    except (av.FFmpegError, ValueError) as error:
        raise DataError(f"{file.name} is damaged ({getattr(error, 'strerror', error)})") from error
