"""The base classes of tasks that know their data, which hosts then compare by a checksum, or sample by sample."""

from abc import abstractmethod
from pathlib import Path

from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.storage.data_record import DataRecord
from horovod_dpsgd.training.task import Task


class SplitTask(Task):
    """A task that knows which split of its data it evaluates on.

    Attributes:
        holds_out_test_split: If so, its scores do not choose the best model.
    """

    holds_out_test_split = False


class ChecksummedTask(SplitTask):
    """A task whose samples have no names or labels to compare, such as the blocks of a text."""

    @abstractmethod
    def checksum_of_contents(self) -> str:
        """Return a checksum of this host's training and held-out data, which does not depend on their location.

        It is only compared between the hosts of a running job, and is never stored.
        """


class TokenizingTask(ChecksummedTask):
    """A task that may train a tokenizer on its text. One corrected typo can then change the numbers of many tokens."""

    @abstractmethod
    def digest_of_trained_tokenizer(self) -> str | None:
        """Return a digest that is compared between hosts, or None if the task has trained no tokenizer."""


class RecordedTask(SplitTask):
    """A task whose samples can be compared one by one: between hosts, and with those that its run began with.

    It must keep to `Recipe.data_record()`, and search its data only if there is none.

    Attributes:
        record: What `Recipe.data_record()` has returned.
        resume_problem: Why the run must not continue on these data, or "". They may still be evaluated on.
    """

    recipe: Recipe
    record: DataRecord | None = None
    resume_problem = ""

    @abstractmethod
    def samples_in_use(self) -> DataRecord | None:
        """Return a record of the samples as they are on this host. None for a data set whose layout is fixed."""

    def record_of_run(self) -> DataRecord | None:
        """Return the record that the run keeps, which may list samples that have been lost since."""
        return self.record or self.samples_in_use()

    def save_data_record(self, folder: Path) -> None:
        is_stored = self.record and not self.recipe.record_of_job
        record = None if is_stored else self.record_of_run()
        if record:
            record.save(folder)
