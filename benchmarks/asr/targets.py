"""Define what the outputs of an acoustic model stand for, and map the states of prepared speech to them."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import numpy as np

from benchmarks.asr.loading.prepared import MANIFEST, SENONES, Manifest, Prepared, load_array
from benchmarks.asr.phones import PHONE_STATES, PHONES, phone_states_of_senones
from horovod_dpsgd.errors import DataError, RecipeError

COUNTS = "state_counts.npy"
PHONE_NAMES = "phones.txt"  # in place of SENONES, if the outputs are phone states
UNKNOWN = -100  # the target of a state for which the model has no output; cross_entropy ignores this value


@dataclass(frozen=True)
class Targets:
    """Kaldi's pdf-ids; or, for speech prepared from audio, senones or phone states.

    Attributes:
        manifest: That of the training data.
        counts: The training frames of each output.
        senones: The senone of each output, in ascending order (None for the other two kinds).
    """

    manifest: Manifest
    counts: np.ndarray
    senones: np.ndarray | None = None

    @classmethod
    def of(cls, prepared: Prepared, phone_states: bool) -> Targets:
        """Return the targets for training on these data: their tied states, or the phone states of those."""
        manifest = prepared.manifest
        counts = prepared.counts("train")
        if not phone_states:
            return cls(manifest, counts, prepared.senones() if manifest.is_from_audio else None)
        if not manifest.is_from_audio:
            raise RecipeError("the phones of Kaldi's pdf-ids are unknown: --set data_options.targets=tied-states")
        return cls(manifest, merge_counts(counts, phone_states_of_senones()[prepared.senones()], PHONE_STATES))

    @classmethod
    def read(cls, folder: Path) -> Targets:
        manifest = Manifest.read(folder)
        has_senones = manifest.is_from_audio and not (folder / PHONE_NAMES).exists()
        return cls(manifest, load_array(folder / COUNTS), load_array(folder / SENONES) if has_senones else None)

    def save(self, folder: Path) -> None:
        (folder / MANIFEST).write_text(self.manifest.text())
        np.save(folder / COUNTS, self.counts)
        if self.senones is not None:
            np.save(folder / SENONES, self.senones)
        if self.are_phone_states:
            (folder / PHONE_NAMES).write_text("".join(f"{phone}\n" for phone in PHONES))

    @property
    def are_phone_states(self) -> bool:
        return self.manifest.is_from_audio and self.senones is None

    @property
    def silence(self) -> list[int] | None:
        return [0, 1, 2] if self.are_phone_states else self.manifest.silence

    def outputs_for(self, prepared: Prepared) -> np.ndarray:
        """Return the output for each state of these data, or UNKNOWN. Raises DataError if they have other features.

        Each folder numbers the senones that occur in it, so the same number may mean another senone.
        """
        theirs = prepared.manifest.describe_features()
        ours = self.manifest.describe_features()
        if theirs != ours:
            raise DataError(f"{prepared.folder} was prepared from {theirs}, but the run's data from {ours}")
        if self.are_phone_states:
            return phone_states_of_senones()[prepared.senones()]
        if self.senones is None:
            known = np.arange(len(self.counts))
            wanted = np.arange(prepared.manifest.states)
        else:
            known = self.senones
            wanted = prepared.senones()
        return np.where(np.isin(wanted, known), np.searchsorted(known, wanted), UNKNOWN)


def merge_counts(counts: np.ndarray, outputs: np.ndarray, size: int) -> np.ndarray:
    """Return the frames of each of `size` outputs, given the frames and the output of each state."""
    known = outputs != UNKNOWN
    return np.bincount(outputs[known], counts[known], size).astype(np.int64)
