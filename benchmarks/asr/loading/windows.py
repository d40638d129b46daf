"""Decode recordings into the windows of 30 seconds that Whisper takes, in the learner or in a worker process."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import Dataset

from benchmarks.asr import pieces
from benchmarks.asr.loading import features
from benchmarks.asr.loading.survey import Recording
from benchmarks.asr.whisper_model import Whisper
from horovod_dpsgd.errors import DataError

IGNORED = -100  # a target that `cross_entropy` skips
GAP_SECONDS = 0.2  # of silence between the recordings in a window, so that their words do not run together


class Request(NamedTuple):
    """The recordings of a batch, with the tokens of each. Workers get no more of the corpus than that."""

    recordings: list[Recording]
    tokens: list[list[int]]
    is_for_training: bool


class Windows(NamedTuple):
    """W windows, with the tokens that Whisper is to write for them.

    Attributes:
        features: Float32 [W, mel bins, frames].
        inputs: Int64 [W, T], the prompt and the transcript.
        targets: Int64 [W, T], the token after each input, or `IGNORED`.
        weight: What the summed loss of a window is multiplied by, so that the mean over windows is that over tokens.
    """

    features: Tensor
    inputs: Tensor
    targets: Tensor
    weight: float


class Decoded(NamedTuple):
    """The result of a `Request`.

    Attributes:
        windows: None if no recording has any.
        counts: For evaluation, how many consecutive windows each recording has.
        problems: For each recording, why it has no sound, or "".
    """

    recordings: list[Recording]
    windows: Windows | None
    counts: list[int]
    problems: list[str]


@dataclass
class _Window:
    sound: np.ndarray
    tokens: list[int] | None = None  # None if it has no loss


class Decoder(Dataset):
    """Decodes batches: `decoder[request]`.

    Args:
        packs: Whether the training recordings of a batch share windows. In speech of a few seconds per recording,
            nearly all of Whisper's work would otherwise be spent on padding.
    """

    def __init__(self, whisper: Whisper, packs: bool) -> None:
        self._extractor = whisper.processor.feature_extractor
        self._limits = whisper.limits
        self._prompt = whisper.prompt
        self._end = whisper.end
        self._packs = packs

    def __getitem__(self, request: Request) -> Decoded:
        windows: list[_Window] = []
        counts = []
        problems = []
        for recording, tokens in zip(request.recordings, request.tokens, strict=True):
            try:
                own = self._windows_of(recording, tokens, request.is_for_training)
                problems.append("")
            except DataError as problem:  # raising it in a worker would bury its message in two tracebacks
                own = []
                problems.append(str(problem))
            windows += own
            counts.append(len(own))
        if request.is_for_training and self._packs:
            windows = self._packed(windows)
        return Decoded(request.recordings, self._batch(windows) if windows else None, counts, problems)

    def full(self, count: int, tokens: int) -> Windows:
        """Return so many silent windows with so many tokens each, to try whether they fit into memory."""
        return self._batch([_Window(np.zeros(self._limits.samples, np.float32), [self._end] * tokens)] * count)

    def _windows_of(self, recording: Recording, tokens: list[int], is_for_training: bool) -> list[_Window]:
        """Raises DataError if the recording cannot be read, or cannot be trained on without cutting it."""
        limits = self._limits
        utterance = recording.utterance
        if recording.problem or utterance.audio is None:
            raise DataError(recording.problem)
        if recording.seconds <= limits.seconds and len(tokens) <= limits.tokens:
            sound = features.read_audio(utterance.audio, limits.rate, utterance.excerpt)
            if len(sound) < (recording.seconds - features.OVERSHOOT) * limits.rate:
                raise DataError(f"{utterance.audio} is cut short: its header announces {recording.seconds:.1f} s")
            if len(sound) <= limits.samples + 1:  # resampling rounds the length up
                return [_Window(sound[: limits.samples], tokens)]
        if is_for_training:
            raise DataError(f"{utterance.name} is too long for Whisper")
        blocks = features.read_blocks(utterance.audio, limits.rate, utterance.excerpt)
        return [_Window(piece) for piece in pieces.spoken_pieces(blocks, limits.rate, limits.samples)]

    def _packed(self, windows: list[_Window]) -> list[_Window]:
        """Append each window to the first one that has room for its sound and its tokens."""
        limits = self._limits
        gap = np.zeros(round(GAP_SECONDS * limits.rate), np.float32)
        packed: list[_Window] = []
        for window in windows:
            for other in packed:
                assert other.tokens is not None and window.tokens is not None
                samples = len(other.sound) + len(gap) + len(window.sound)
                if samples <= limits.samples and len(other.tokens) + len(window.tokens) <= limits.tokens:
                    other.sound = np.concatenate([other.sound, gap, window.sound])
                    other.tokens = other.tokens + window.tokens
                    break
            else:
                packed.append(window)
        return packed

    def _batch(self, windows: list[_Window]) -> Windows:
        inputs = []
        targets = []
        for window in windows:
            inputs.append(torch.tensor(self._prompt + (window.tokens or [])))
            # The prompt is given, so only its last token has a target
            written = [IGNORED] if window.tokens is None else [*window.tokens, self._end]
            targets.append(torch.tensor([IGNORED] * (len(self._prompt) - 1) + written))
        padded = pad_sequence(targets, batch_first=True, padding_value=IGNORED)
        tokens = int((padded != IGNORED).sum())
        return Windows(
            features=log_mel(self._extractor, [window.sound for window in windows]),
            inputs=pad_sequence(inputs, batch_first=True, padding_value=self._end),
            targets=padded,
            weight=len(windows) / max(tokens, 1),
        )


def log_mel(extractor: Any, sounds: Sequence[np.ndarray]) -> Tensor:
    """Return Whisper's features [sounds, mel bins, frames]. Each sound is padded to a whole window."""
    rate = extractor.sampling_rate
    return torch.cat([extractor(sound, sampling_rate=rate, return_tensors="pt").input_features for sound in sounds])
