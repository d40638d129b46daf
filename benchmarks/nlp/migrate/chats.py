"""Repeat the split of an old run on conversations, and recognize what it was trained on.

Such a run knew a conversation by its tokens and its mask. Its record, if it has one, can only be compared with
conversations that are masked and cut as its own were, and it lists only the first `RECORDED` of them.
"""

import zlib
from collections.abc import Iterable
from itertools import compress
from pathlib import Path

import numpy as np

from benchmarks.nlp.chat_task import ChatTask
from benchmarks.nlp.language_task import HELD_OUT, RECORDED
from benchmarks.nlp.loading import chat_splits
from benchmarks.nlp.loading.token_files import Tokens
from horovod_dpsgd.training import Recipe
from horovod_dpsgd.training.migrate.data import BY_TOKENS, Layouts, Rules, rules_of
from horovod_dpsgd.training.storage import earlier_runs
from horovod_dpsgd.training.storage.data_record import ChatReading, DataRecord, TrainedSamples, digest


def open_task(recipe: Recipe, may_fetch: bool = True, scored: Tokens | None = None) -> ChatTask:
    """Return the task of a run, which may be an old one, or start from one. The arguments are those of `ChatTask`."""
    record = recipe.data_record()
    rules = rules_of(recipe.stored_run, record)
    has_old_masks = rules.chats != BY_TOKENS
    has_unrecorded_old_split = rules.layouts is not Layouts.TODAY and not record
    if has_old_masks or has_unrecorded_old_split:
        return _OldRun(rules, recipe, may_fetch, scored)

    earlier = record.earlier if record else earlier_runs.trained_before(recipe)
    readings = earlier.chat_readings if earlier else ()
    if any(reading.kind != BY_TOKENS for reading in readings):
        return _AfterOldRun(recipe, may_fetch, scored)
    return ChatTask(recipe, may_fetch, scored)


class _AfterOldRun(ChatTask):
    """A run whose initial weights an old run has trained."""

    def _recognize(self, earlier: TrainedSamples, reading: ChatReading, has_own_split: bool) -> np.ndarray:
        if reading.kind == BY_TOKENS:
            return super()._recognize(earlier, reading, has_own_split)
        found, as_read = self._conversations(reading.block_size, whole_answers=reading.kind > 1)
        was_trained = earlier.includes(_masked_digests(as_read))
        if has_own_split and reading.recorded in (0, RECORDED):  # its record lacks some, so repeat its split
            was_held_out = np.zeros(len(found), bool)
            was_held_out[chat_splits.lowest(_masked_checksums(as_read), HELD_OUT)] = True
            was_trained |= ~was_held_out
        return chat_splits.digests(each[: self.options.block_size] for each in compress(found, was_trained))


class _OldRun(_AfterOldRun):
    """A stored run that splits its conversations as it always has, and then records them as a new run does."""

    def __init__(self, rules: Rules, recipe: Recipe, may_fetch: bool, scored: Tokens | None) -> None:
        self._rules = rules
        super().__init__(recipe, may_fetch, scored)

    def _take_recorded_parts(self, has_own_split: bool) -> bool:
        return False

    def _groups(self, tokens: Tokens) -> np.ndarray:
        if self._rules.layouts is Layouts.TODAY or self.options.group_column:
            return super()._groups(tokens)
        return np.empty(0, np.uint64)

    def _choose_heldout(self) -> np.ndarray:
        if self._rules.chats == BY_TOKENS:
            return super()._choose_heldout()
        joins_copies = self._rules.layouts > Layouts.FORMAT_12
        return chat_splits.lowest(_masked_checksums(self.train), HELD_OUT, joins_copies)

    def _drop_copies(self) -> None:
        if self._rules.layouts is Layouts.TODAY:
            super()._drop_copies()

    def digests(self, samples: np.ndarray) -> np.ndarray:
        return super().digests(samples) if self._rules.chats == BY_TOKENS else _masked_digests(samples)

    def record_of_run(self) -> DataRecord | None:
        return self.samples_in_use()

    def save_data_record(self, folder: Path) -> None:
        self.samples_in_use().save(folder)


def _masked_digests(samples: Iterable[np.ndarray]) -> np.ndarray:
    return np.fromiter((digest(sample.tobytes()) for sample in samples), np.uint64)


def _masked_checksums(samples: Iterable[np.ndarray]) -> np.ndarray:
    return np.array([zlib.crc32(sample.tobytes()) for sample in samples])
