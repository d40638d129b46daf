"""Recognize the phones of recordings and of prepared utterances."""

from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

from benchmarks.asr import audio, decoding, features
from benchmarks.asr.commands import WHOLE, Excerpt
from benchmarks.asr.phones import PHONE_STATES, POSITIONS, SILENCE, phone_states_of_senones, phones_of
from benchmarks.asr.targets import Targets, merge_counts
from horovod_dpsgd.errors import DataError


class PhoneRecognizer:
    """A hybrid recognizer. model: in evaluation mode; transition_counts: from `decoding.count_transitions`."""

    def __init__(self, model: nn.Module, targets: Targets, transition_counts: np.ndarray) -> None:
        self._model, self._settings = model, targets.manifest.made_by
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
        if not np.ptp(mels, axis=0).any():  # digital silence, which normalization would turn into average speech
            return []
        frames = features.with_deltas(mels)
        # The training data were normalized without their silent ends. A first pass finds those of this recording.
        silence = self._best_path(_normalized(frames)) // POSITIONS == SILENCE
        spoken = frames[audio.without_silent_ends(silence, self._settings["keep_silence"])]
        return self.recognize(_normalized(spoken))

    def _best_path(self, frames: np.ndarray) -> np.ndarray:
        posteriors = torch.cat([self._by_phone_state(each) for each in decoding.log_posteriors(self._model, frames)])
        emissions = decoding.log_likelihoods(posteriors, self._counts, decoding.PRIOR_WEIGHT)
        return decoding.viterbi(emissions, self._transitions)

    def _by_phone_state(self, log_posteriors: Tensor) -> Tensor:
        """Add up the probabilities of each phone state's senones: [T, outputs] to [T, phone states], as logarithms."""
        used = log_posteriors[:, : len(self._phone_states)].double().exp()
        return used.new_zeros(len(used), PHONE_STATES).index_add_(1, self._phone_states, used).log()


def _normalized(frames: np.ndarray) -> np.ndarray:
    return features.normalized(frames, features.statistics(frames), audio.MIN_VARIANCE)
