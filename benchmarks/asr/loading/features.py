"""Read audio, and compute speech features: log-mel energies, deltas, and their normalization for each speaker."""

import sys
from collections.abc import Iterator
from itertools import chain, pairwise
from pathlib import Path

import numpy as np
import torch
from torchaudio import functional
from torchaudio.compliance import kaldi

from benchmarks.asr.loading.commands import WHOLE, Excerpt
from benchmarks.asr.loading.sound import files
from benchmarks.asr.loading.sound.files import AudioFile
from benchmarks.asr.loading.sound.streams import Stream
from benchmarks.common.wording import SHOWN
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.terminal.progress import say

MELS = 40
BLOCK_SECONDS = 60  # of audio that is read, resampled or analyzed at once
MAX_FLOAT_PEAK = 100  # floats beyond it have the range of 16-bit samples, as SciPy may write them, not -1 to 1
MIN_INT32_PEAK = 2**-16  # 32-bit integers that never exceed it have the range of 16-bit samples
OVERSHOOT = 0.5  # seconds by which a segment may extend past the end of its recording, as in Kaldi
# The power of the channels' mean, as a share of what it would be if they had the same sign
WEAKENED = 1e-2  # the mean may still be good speech, or even better than a channel, if it is a hum that cancels
CANCELLED = 1e-4  # the mean is as good as silent
MIN_COMPARED = 1_000  # samples. Fewer may cancel by chance
CUT_SHORT = "is cut short"
FRAME_SECONDS = 0.025  # length of a frame; a new one begins every 10 ms

_cancelling: set[Path] = set()  # the files that a warning has named


def read_audio(path: Path, rate: int, excerpt: Excerpt = WHOLE) -> np.ndarray:
    """Return audio as float32 [samples] in [-1, 1], resampled to `rate` Hz. Channels are averaged, unless
    the excerpt names one.

    Raises DataError for a file that cannot be read, or that ends before the excerpt.
    """
    peaks = [0.0]
    with files.opened(path, excerpt) as file:
        sound = np.concatenate([np.empty(0, np.float32), *_decoded(file, rate, excerpt, peaks)])
        _check_contents(path, excerpt, len(sound) / rate, peaks)
        sound *= _scale(file, max(peaks))
    return sound


def read_blocks(path: Path, rate: int, excerpt: Excerpt = WHOLE) -> Iterator[np.ndarray]:
    """Return the sound of `read_audio` in consecutive blocks, so that a recording of any length needs little memory.

    The file is read twice. This call finds the range of its samples, and raises DataError if it is damaged.
    """
    peaks = [0.0]
    with files.opened(path, excerpt) as file:
        seconds = 0.0
        for stream, begin, count in _spans(file, excerpt):
            seconds += sum(map(len, _blocks(file, stream, begin, count, excerpt.channel, peaks))) / stream.rate
        _check_contents(path, excerpt, seconds, peaks)
        scale = _scale(file, max(peaks))

    def blocks() -> Iterator[np.ndarray]:
        with files.opened(path, excerpt) as file:
            for block in _decoded(file, rate, excerpt, peaks):
                yield scale * block

    return blocks()


def duration(path: Path, excerpt: Excerpt = WHOLE) -> float:
    """Return the seconds of an excerpt without decoding it. Raises DataError if it is damaged, or was cut short."""
    with files.opened(path, excerpt) as file:
        seconds = sum(stream.seconds for stream in file.streams)
    if excerpt.end is not None:
        seconds = min(seconds, excerpt.end)
    elif any(stream.is_truncated for stream in file.streams):
        raise DataError(f"{path} {CUT_SHORT} after {seconds:.1f} s")
    seconds = max(seconds - excerpt.begin, 0)
    _check_contents(path, excerpt, seconds, peaks=[])
    return seconds


def _spans(file: AudioFile, excerpt: Excerpt) -> Iterator[tuple[Stream, int, int]]:
    """Yield the streams that an excerpt overlaps, each with the first sample and the most samples to read."""
    elapsed = 0.0
    for stream in file.streams:
        begin = max(round((excerpt.begin - elapsed) * stream.rate), 0)
        end = sys.maxsize if excerpt.end is None else round((excerpt.end - elapsed) * stream.rate)
        if begin < min(end, stream.samples):
            yield stream, begin, end - begin
        elapsed += stream.seconds


def _decoded(file: AudioFile, rate: int, excerpt: Excerpt, peaks: list[float]) -> Iterator[np.ndarray]:
    for stream, begin, count in _spans(file, excerpt):
        between = excerpt.rate or stream.rate
        blocks = _blocks(file, stream, begin, count, excerpt.channel, peaks)
        blocks = _resampled_blocks(blocks, stream.rate, between)
        yield from _resampled_blocks(blocks, between, rate)


def _check_contents(path: Path, excerpt: Excerpt, seconds: float, peaks: list[float]) -> None:
    if excerpt.end is not None and seconds < excerpt.end - excerpt.begin - OVERSHOOT:
        raise DataError(f"{path} ends before its segment from {excerpt.begin:g} to {excerpt.end:g} s")
    if not np.isfinite(peaks).all():
        raise DataError(f"{path} has samples that are not finite numbers")


def _scale(file: AudioFile, peak: float) -> float:
    """Return the factor that brings the samples of a file into [-1, 1]."""
    if peak > MAX_FLOAT_PEAK:
        return 2**-15
    if peak <= MIN_INT32_PEAK and all(stream.codec == "PCM_32" for stream in file.streams):
        return 2**16
    return 1


def _blocks(
    file: AudioFile, stream: Stream, begin: int, count: int, channel: int | None, peaks: list[float]
) -> Iterator[np.ndarray]:
    """Yield a span as one channel, in blocks of `BLOCK_SECONDS`, and append the peak of each to `peaks`."""
    for block in file.decode(stream, begin, count, BLOCK_SECONDS * stream.rate):
        if stream.channels == 1:
            sound = block[:, 0]
        elif channel is None:
            sound = _mixed(block, file.path)
        else:
            sound = block[:, channel - 1]
        peaks.append(np.abs(sound).max())
        yield sound


def _mixed(block: np.ndarray, path: Path) -> np.ndarray:
    """Return the mean of the channels, or one of them if they cancel, as a balanced microphone's on a stereo input."""
    mean = block.mean(1)
    if len(block) < MIN_COMPARED:
        return mean
    levels = np.array([channel.std() for channel in block.T])
    full_power = levels.mean() ** 2
    power = mean.var()
    if power < CANCELLED * full_power:
        _warn_of_channels(path, "cancel each other. Only one channel of such files is used")
        return block[:, levels.argmax()]
    if power < WEAKENED * full_power:
        _warn_of_channels(path, "nearly cancel each other. Their mean is used: if it is too faint, keep one channel")
    return mean


def _warn_of_channels(path: Path, problem: str) -> None:
    if path not in _cancelling and len(_cancelling) < SHOWN:
        _cancelling.add(path)
        say(f"warning: the channels of {path} {problem}")


def _resampled_blocks(blocks: Iterator[np.ndarray], rate: int, wanted: int) -> Iterator[np.ndarray]:
    """Resample each block with a second of its neighbors, so that the cuts leave no trace."""
    before = nothing = np.empty(0, np.float32)
    for block, after in pairwise(chain(blocks, [nothing])):
        sound = resampled(np.concatenate([before, block, after[:rate]]), rate, wanted)
        yield sound[wanted if len(before) else 0 :][: BLOCK_SECONDS * wanted]
        before = block[-rate:]


def resampled(sound: np.ndarray, rate: int, wanted: int) -> np.ndarray:
    if rate == wanted or not len(sound):
        return sound
    return functional.resample(torch.from_numpy(sound), rate, wanted).numpy()


def log_mel(sound: np.ndarray, rate: int) -> np.ndarray:
    """Return the log-mel energies, float32 [T, 40], of audio [samples], as Kaldi computes them without dither.

    Frame t begins at 10 t ms. Frames that would extend past the end are left out, so very short audio has none.
    """
    window = int(FRAME_SECONDS * rate)
    step = BLOCK_SECONDS * rate
    blocks = [np.empty((0, MELS), np.float32)]
    for start in range(0, len(sound) - window + 1, step):
        as_in_kaldi = torch.from_numpy(sound[None, start : start + step + window - 1]) * 2**15  # as 16-bit samples
        blocks.append(kaldi.fbank(as_in_kaldi, num_mel_bins=MELS, sample_frequency=rate).numpy())
    return np.concatenate(blocks)


def with_deltas(frames: np.ndarray) -> np.ndarray:
    """Append first and second deltas, over five frames, to frames [T, D]: returns [T, 3 D]."""
    static = torch.from_numpy(np.ascontiguousarray(frames.T, np.float32))
    deltas = functional.compute_deltas(static)
    return torch.cat([static, deltas, functional.compute_deltas(deltas)]).T.numpy()


def statistics(frames: np.ndarray) -> np.ndarray:
    """Return Kaldi's CMVN statistics [2, D + 1] of frames [T, D]: their sums and number, and their sums of squares."""
    frames = frames.astype(np.float64)
    return np.array([[*frames.sum(0), len(frames)], [*np.square(frames).sum(0), 0]])


def normalized(frames: np.ndarray, sums: np.ndarray, min_variance: float | None) -> np.ndarray:
    """Subtract the mean, given the `statistics` of a speaker. With `min_variance`, also divide by the deviation."""
    moments = sums[:, :-1] / sums[0, -1]
    if min_variance is None:
        return frames - moments[0]
    return (frames - moments[0]) / np.sqrt(np.maximum(moments[1] - moments[0] ** 2, min_variance))
