"""The parts of inference that language models and text classifiers share.

`evaluate` recognizes a training sample only if it is an exact copy. For a language or chat model, it compares the first
200,000 samples, and a block of text matches only if it was cut at the same place. It does not check a classifier that
was trained on passages of running text.
"""

import filecmp
from collections.abc import Callable
from pathlib import Path
from typing import Any

from benchmarks.common import pretrained
from benchmarks.common.loading.tables import MissingColumn
from benchmarks.common.trained_model import Evaluation, TrainedModel
from benchmarks.nlp.loading.split_files import paths_of
from benchmarks.nlp.loading.tokenizing import FILE, SavedTokenizer
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.training.storage.export import model_folder


class TextModel(TrainedModel):
    """The base class of trained models that read text.

    Attributes:
        has_config: Whether the run describes its whole model, so that a pretrained one need not be read.
    """

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.has_config = (self.files / model_folder.MODEL_CONFIG).exists()
        self.recipe.model = pretrained.with_saved_base(self.recipe.model, self.files)

    def may_have_moved_to(self, data_dir: Path) -> bool:
        stored = self.recipe.data_dir
        if not (self.record and stored and stored.exists()):
            return super().may_have_moved_to(data_dir)
        pairs = zip(*(paths_of(self.record.train, place) for place in (stored, data_dir)), strict=True)
        return all(old.is_file() and new.is_file() and filecmp.cmp(old, new, shallow=False) for old, new in pairs)

    def evaluate_split(self, data_dir: Path | None, name: str | None, learners: Learners) -> Evaluation:
        name = name and name.lower()
        return self.evaluate_data(data_dir, "train" if name == "training" else name, learners)

    def saved_tokenizer(self, marks_answers: bool = False) -> SavedTokenizer:
        return SavedTokenizer(self.file(FILE, "its tokenizer").parent, marks_answers)

    def read_together[Data](self, read: Callable[[], Data], learners: Learners) -> Data:
        """Return what `read` returns on this rank. Collective."""

        def without_options_of_training() -> Data:
            try:
                return read()
            except DataError as error:
                if isinstance(error.__cause__, MissingColumn):
                    raise DataError(f"{error.__cause__}: name the columns as in the run's data") from error
                raise

        return learners.all_or_none(without_options_of_training, "reading the data")

    def check_tokenizer(self, of_task: Any) -> None:
        """Raise DataError if a task, which has trained or read its tokenizer again, has got another one."""
        if SavedTokenizer(self.files).differs_from(of_task):
            advice = "--split valid, --split test and other data are read with the saved one"
            raise DataError(f"the recipe of {self.run} no longer gives the tokenizer of its training: {advice}")
