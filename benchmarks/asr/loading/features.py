"""Read audio, and compute speech features: log-mel energies, deltas, and their normalization for each speaker."""

import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from io import BytesIO
from itertools import chain, pairwise
from pathlib import Path

import numpy as np
import soundfile
import torch
from torchaudio import functional
from torchaudio.compliance import kaldi

from benchmarks.asr.loading import pipelines
from benchmarks.asr.loading.commands import WHOLE, Excerpt
from horovod_dpsgd.errors import DataError

MELS = 40
BLOCK_SECONDS = 60  # of audio that is read, resampled or analyzed at once
HEADER = 4096  # bytes; the samples of a WAV begin within them
MAX_FLOAT_PEAK = 100  # floats beyond it have the range of 16-bit samples, as SciPy may write them, not -1 to 1
MIN_INT32_PEAK = 2**-16  # 32-bit integers that never exceed it have the range of 16-bit samples
OVERSHOOT = 0.5  # seconds by which a segment may extend past the end of its recording, as in Kaldi
USUAL_RATES = range(4_000, 400_000)
# libsndfile reads what is left of a truncated file, and only notes in its log that it is
SIZE_MISMATCH = re.compile(r"(data|SSND|riff|Data Size) +: (?P<announced>\d+) \(should be (?P<present>\d+)\)")
BROKEN_OGG = ("Last page lacks an end-of-stream bit", "Junk after the last page")  # either alone is harmless
UNKNOWN_SIZE = 0x7F000000  # programs that write to a pipe announce at least so many bytes
FRAME_SECONDS = 0.025  # length of a frame; a new one begins every 10 ms


def read_audio(path: Path, rate: int, excerpt: Excerpt = WHOLE) -> np.ndarray:
    """Return audio as float32 [samples] in [-1, 1], resampled to `rate` Hz. Channels are averaged, unless
    the excerpt names one.

    Raises DataError for a file that cannot be read, or that ends before the excerpt.
    """
    peaks = [0.0]
    with _opened(path, excerpt) as file:
        sound = np.concatenate([np.empty(0, np.float32), *_decoded(file, rate, excerpt, peaks)])
        _check_contents(path, excerpt, len(sound) / rate, peaks)
        sound *= _scale(file, max(peaks))
    return sound


def read_blocks(path: Path, rate: int, excerpt: Excerpt = WHOLE) -> Iterator[np.ndarray]:
    """Return the sound of `read_audio` in consecutive blocks, so that a recording of any length needs little memory.

    The file is read twice. This call finds the range of its samples, and raises DataError if it is damaged.
    """
    peaks = [0.0]
    with _opened(path, excerpt) as file:
        samples = sum(map(len, _blocks(file, excerpt, peaks)))
        _check_contents(path, excerpt, samples / file.samplerate, peaks)
        scale = _scale(file, max(peaks))

    def blocks() -> Iterator[np.ndarray]:
        with _opened(path, excerpt) as file:
            for block in _decoded(file, rate, excerpt, peaks):
                yield scale * block

    return blocks()


def duration(path: Path, excerpt: Excerpt = WHOLE) -> float:
    """Return the seconds of an excerpt by the file's header. Raises DataError if it is damaged, or was cut short."""
    with _opened(path, excerpt) as file:
        seconds = file.frames / file.samplerate
        log = file.extra_info
    if excerpt.end is not None:
        seconds = min(seconds, excerpt.end)
    elif _is_truncated(log):
        raise DataError(f"{path} is cut short after {seconds:.1f} s")
    seconds = max(seconds - excerpt.begin, 0)
    _check_contents(path, excerpt, seconds, peaks=[])
    return seconds


def _is_truncated(log: str) -> bool:
    mismatch = SIZE_MISMATCH.search(log)
    if mismatch:
        return int(mismatch["present"]) < int(mismatch["announced"]) < UNKNOWN_SIZE
    return all(line in log for line in BROKEN_OGG)


@contextmanager
def _opened(path: Path, excerpt: Excerpt) -> Iterator[soundfile.SoundFile]:
    """Raise DataError if the file cannot be opened, or if reading it fails inside the block."""
    if not path.exists():
        raise DataError(f"{path} does not exist")
    try:
        with soundfile.SoundFile(_source(path, excerpt)) as file:
            if file.samplerate not in USUAL_RATES:  # resampling from other rates may take minutes
                raise DataError(f"{path} has {file.samplerate:,} samples per second: its header is damaged")
            if 1 < file.channels < (excerpt.channel or 0):
                raise DataError(f"{path} has {file.channels} channels, not {excerpt.channel}")
            yield file
    except (OSError, RuntimeError, TypeError) as error:  # soundfile's own errors are RuntimeErrors
        raise DataError(f"{path} is damaged or not an audio file ({error})") from error


def _decoded(file: soundfile.SoundFile, rate: int, excerpt: Excerpt, peaks: list[float]) -> Iterator[np.ndarray]:
    between = excerpt.rate or file.samplerate
    blocks = _resampled_blocks(_blocks(file, excerpt, peaks), file.samplerate, between)
    return _resampled_blocks(blocks, between, rate)


def _check_contents(path: Path, excerpt: Excerpt, seconds: float, peaks: list[float]) -> None:
    if excerpt.end is not None and seconds < excerpt.end - excerpt.begin - OVERSHOOT:
        raise DataError(f"{path} ends before its segment from {excerpt.begin:g} to {excerpt.end:g} s")
    if not np.isfinite(peaks).all():
        raise DataError(f"{path} has samples that are not finite numbers")


def _scale(file: soundfile.SoundFile, peak: float) -> float:
    """Return the factor that brings the samples of a file into [-1, 1]."""
    if peak > MAX_FLOAT_PEAK:
        return 2**-15
    if file.subtype == "PCM_32" and peak <= MIN_INT32_PEAK:
        return 2**16
    return 1


def _blocks(file: soundfile.SoundFile, excerpt: Excerpt, peaks: list[float]) -> Iterator[np.ndarray]:
    """Yield the excerpt as one channel, in blocks of `BLOCK_SECONDS`, and append the peak of each to `peaks`."""
    begin = round(excerpt.begin * file.samplerate)
    left = sys.maxsize if excerpt.end is None else round(excerpt.end * file.samplerate) - begin
    if begin:
        file.seek(min(begin, file.frames))
    while left > 0 and len(block := file.read(min(left, BLOCK_SECONDS * file.samplerate), "float32", always_2d=True)):
        sound = block.mean(1) if excerpt.channel is None or file.channels == 1 else block[:, excerpt.channel - 1]
        peaks.append(np.abs(sound).max())
        left -= len(block)
        yield sound


def _resampled_blocks(blocks: Iterator[np.ndarray], rate: int, wanted: int) -> Iterator[np.ndarray]:
    """Resample each block with a second of its neighbors, so that the cuts leave no trace."""
    before = nothing = np.empty(0, np.float32)
    for block, after in pairwise(chain(blocks, [nothing])):
        sound = resampled(np.concatenate([before, block, after[:rate]]), rate, wanted)
        yield sound[wanted if len(before) else 0 :][: BLOCK_SECONDS * wanted]
        before = block[-rate:]


def _source(path: Path, excerpt: Excerpt) -> Path | BytesIO:
    """Return the file that soundfile is to read, or its content."""
    if excerpt.command:
        return BytesIO(pipelines.output(excerpt.command))
    with path.open("rb") as file:
        if excerpt.offset is not None:
            file.seek(excerpt.offset)
            header = file.read(8)
            return BytesIO(header + file.read(int.from_bytes(header[4:], "little")))
        header = file.read(HEADER)
    if b"embedded-shorten" in header:  # a compression of SPHERE files that soundfile does not read
        return BytesIO(pipelines.output((("sph2pipe", "-f", "wav", str(path)),)))
    return _with_repaired_header(path, header)


def _with_repaired_header(path: Path, header: bytes) -> Path | BytesIO:
    """Return the file itself, or its content if it is a WAV whose header was never finished.

    Programs that write to a pipe, or are killed, leave 0 as the length of the samples. Here the largest possible length
    replaces it, so that soundfile reads to the end of the file. If the header has the correct file size, 0 is
    correct too: the WAV has no samples, and other chunks follow.
    """
    before, data, after = header.partition(b"data")
    finished = int.from_bytes(header[4:8], "little") + 8 == path.stat().st_size
    if not header.startswith(b"RIFF") or not after.startswith(bytes(4)) or finished:
        return path
    return BytesIO(before + data + b"\xff" * 4 + path.read_bytes()[len(before + data) + 4 :])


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
