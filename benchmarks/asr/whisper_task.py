"""Set up a run that fine-tunes Whisper: its model, its recordings, and the files of its export."""

import os
import uuid
from math import ceil
from pathlib import Path

from torch import nn

from benchmarks.asr import migrate, whisper_model
from benchmarks.asr.loading.transcribed import DataOptions, Parts, Reader
from benchmarks.asr.transcription import Transcription
from benchmarks.asr.whisper_model import Whisper
from benchmarks.common import interim, pretrained
from benchmarks.common.options import parse
from benchmarks.common.wording import say_nothing
from horovod_dpsgd.errors import DataError, RecipeError
from horovod_dpsgd.system.files import atomic_file
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training import Recipe
from horovod_dpsgd.training.recorded_task import RecordedTask
from horovod_dpsgd.training.storage import earlier_runs
from horovod_dpsgd.training.storage.data_record import DataRecord
from horovod_dpsgd.training.storage.export import model_folder

UNUSABLE = "unusable.tsv"  # among the records of a run
MOSTLY = 0.9  # of the transcripts


class WhisperTask(Transcription, RecordedTask):
    """Fine-tune a pretrained Whisper on a corpus in any of the `layouts`.

    Args:
        recipe: The run's recipe. Its model is hf:NAME_OR_FOLDER.
        may_fetch: Whether this rank downloads the model and prints remarks. One rank of each host does.
    """

    evaluates_at_start = True

    def __init__(self, recipe: Recipe, may_fetch: bool = True) -> None:
        if recipe.synthetic or recipe.data_dir is None or not recipe.model.startswith(pretrained.PREFIX):
            raise RecipeError("task whisper needs a model hf:NAME_OR_FOLDER and --data-dir, and has no --synthetic")
        options = parse(DataOptions, "data_options", recipe.data_options)
        name = recipe.model.removeprefix(pretrained.PREFIX)
        self.say = say if may_fetch else say_nothing
        reader = Reader(options, Whisper.read(name, options.language, may_fetch, self.say), self.say)

        self.record = recipe.data_record()
        self._earlier = earlier_runs.trained_before(recipe)
        if self.record:
            parts = reader.recorded_parts(recipe.data_dir, self.record)
        else:
            parts = reader.new_parts(recipe.data_dir, self._earlier, migrate.finds_speakers(recipe.stored_run))
        super().__init__(recipe, reader, parts)
        self.resume_problem = parts.resume_problem
        self.holds_out_test_split = (self.record or parts.record()).heldout.split == "test"
        self.data = _describe(parts)
        # In a language without spaces, a whole sentence counts as one word
        self.best_by = "error_percent" if self.whisper.has_spaces else "character_error_percent"
        self.whisper.allow(reader.all_tokens(parts.train))
        self._choose_interim()
        self._warn_of_capitals()
        if may_fetch:
            whisper_model.read_model(name, may_fetch)  # puts it into the cache for the others

    def _choose_interim(self) -> None:
        """Bound the evaluations before the final one. A single long recording may have hundreds of windows."""
        heldout = self.parts["heldout"]
        with_loss = [each for each, flaw in zip(heldout, self.reader.flaws(heldout), strict=True) if not flaw]
        if not with_loss:
            raise DataError(
                f"none of the {len(heldout):,} held-out recordings fits into a window of Whisper, so there is no "
                "held-out loss: add some, or set data_options.heldout_fraction"
            )
        limit = self.reader.options.interim_samples
        windows = sum(ceil(each.seconds / self.whisper.limits.seconds) for each in heldout)
        if limit and windows > limit:
            self.parts["interim"] = [with_loss[index] for index in interim.evenly_spread(limit, len(with_loss))]
            self.interim_samples = len(self.parts["interim"])
            self.say(
                f"evaluations before and during training use {self.interim_samples:,} of the {len(heldout):,} held-out "
                "recordings (data_options.interim_samples); the final one uses all"
            )

    def _warn_of_capitals(self) -> None:
        in_capitals = sum(each.utterance.text.isupper() for each in self.parts["train"])
        if in_capitals > MOSTLY * self.samples and not self.reader.options.lower_case:
            self.say(
                "warning: the transcripts are in capitals, so Whisper will learn to write in capitals. To train on "
                "them in lower case, use --set data_options.lower_case=true"
            )

    def samples_in_use(self) -> DataRecord:
        return Parts(self.parts["train"], self.parts["heldout"]).record()._replace(earlier=self._earlier)

    def save_data_record(self, folder: Path) -> None:
        super().save_data_record(folder)
        if self.reader.unusable and not self.record:
            with atomic_file(folder / UNUSABLE, uuid.uuid4().hex) as file:
                file.writelines(os.fsencode("\t".join(row) + "\n") for row in self.reader.unusable)
            self.say(f"{folder / UNUSABLE} lists the recordings of these warnings")

    def load_config(self, folder: Path) -> None:
        if (folder / model_folder.LOADING).exists():
            self.whisper.generation = Whisper.saved(folder).generation

    def save_config(self, model: nn.Module, folder: Path) -> dict[str, str]:
        return self.whisper.save_config(model, folder)

    def loading_code(self, model: nn.Module, single_file: bool) -> str:
        return whisper_model.loading_code(hasattr(model, "peft_config"), single_file)


def _describe(parts: Parts) -> str:
    hours = sum(each.seconds for each in parts.train) / 3600
    return f"{len(parts.train):,} recordings ({hours:.3g} hours); held out: {len(parts.heldout):,}"
