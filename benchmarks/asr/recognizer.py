"""Recognize the phones of recordings and of prepared utterances.

A model that was trained on the output of `prepare asr audio` is decoded by Viterbi search, with a phone bigram of the
training transcripts. `predict` cuts each file at its pauses, and normalizes the remaining audio as if it came from one
speaker. If a run has not stored the bigram, it is read from the training data.
"""

from collections.abc import Iterator
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

from benchmarks.asr import decoding, pauses
from benchmarks.asr.loading import audio, features
from benchmarks.asr.loading.commands import WHOLE, Excerpt
from benchmarks.asr.phones import PHONE_STATES, POSITIONS, SILENCE, phone_states_of_senones, phones_of
from benchmarks.asr.targets import Targets, merge_counts
from horovod_dpsgd.errors import DataError


class PhoneRecognizer:
    """A hybrid recognizer.

    Args:
        model: The acoustic model, in evaluation mode.
        transition_counts: From `decoding.count_transitions`.
    """

    def __init__(self, model: nn.Module, targets: Targets, transition_counts: np.ndarray) -> None:
        self._model = model
        self._settings = targets.manifest.made_by
        of_outputs = np.arange(PHONE_STATES) if targets.are_phone_states else phone_states_of_senones()[targets.senones]
        self._phone_states = torch.from_numpy(of_outputs)
        self._counts = merge_counts(targets.counts, of_outputs, PHONE_STATES)
        self._transitions = decoding.phone_loop(transition_counts)

    def recognize(self, frames: np.ndarray) -> list[str]:
        """Return the phones of normalized frames [T, D]."""
        return phones_of(self._best_path(frames))

    def recognize_file(self, path: Path, excerpt: Excerpt = WHOLE) -> list[str]:
        """Return the phones of a recording, which counts as a speaker of its own. Raises DataError if it is damaged."""
        rate = self._settings["rate"]
        mels = features.log_mel(features.read_audio(path, rate, excerpt), rate)
        if not len(mels):
            raise DataError(f"{path} is shorter than one frame")
        zeros = pauses.digital_silence(mels)
        if zeros.all():  # normalization would turn it into average speech
            return []
        if not self._settings.get("has_digital_silence"):
            mels = mels[~zeros]
        kept = self._settings["keep_silence"]
        margin = pauses.SHORTEST if kept is None else kept
        # The model finds silence only in frames that are roughly normalized, so plain pauses are removed first
        stretches = [
            features.with_deltas(piece)
            for stretch in pauses.between(pauses.by_level(mels), margin)
            for piece in pauses.at_most(mels[stretch], decoding.MAX_FRAMES)
        ]
        spoken = [
            frames[stretch]
            for frames, normalized in zip(stretches, _normalized(stretches), strict=True)
            for stretch in pauses.between(self._best_path(normalized) // POSITIONS == SILENCE, margin)
        ]
        return [phone for frames in _normalized(spoken) for phone in self.recognize(frames)]

    def _best_path(self, frames: np.ndarray) -> np.ndarray:
        posteriors = torch.cat([self._by_phone_state(each) for each in decoding.log_posteriors(self._model, frames)])
        emissions = decoding.log_likelihoods(posteriors, self._counts, decoding.PRIOR_WEIGHT)
        return decoding.viterbi(emissions, self._transitions)

    def _by_phone_state(self, log_posteriors: Tensor) -> Tensor:
        """Add up the probabilities of each phone state's senones: [T, outputs] to [T, phone states], as logarithms."""
        used = log_posteriors[:, : len(self._phone_states)].double().exp()
        return used.new_zeros(len(used), PHONE_STATES).index_add_(1, self._phone_states, used).log()


def _normalized(utterances: list[np.ndarray]) -> Iterator[np.ndarray]:
    sums = np.sum([features.statistics(frames) for frames in utterances], axis=0)
    return (features.normalized(frames, sums, audio.MIN_VARIANCE) for frames in utterances)
