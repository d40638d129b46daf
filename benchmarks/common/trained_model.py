"""The base class through which `evaluate` and `predict` use a run.

Each program has a subclass of `TrainedModel` in its `inference.py`.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

from torch import Tensor, nn

from benchmarks.common import own_network
from benchmarks.common.loading import splits
from horovod_dpsgd.errors import DataError, ModelError, UserError
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.pytorch.state import with_metadata
from horovod_dpsgd.terminal.progress import bar, say
from horovod_dpsgd.training import Recipe, Task
from horovod_dpsgd.training.evaluation import Advance, evaluate_together
from horovod_dpsgd.training.same_heldout import HeldoutCheck, Sketches
from horovod_dpsgd.training.startup import seeded
from horovod_dpsgd.training.startup.cli import TaskFactory, make_task
from horovod_dpsgd.training.storage import earlier_code, frozen_base, run_folder
from horovod_dpsgd.training.storage.data_record import DataRecord
from horovod_dpsgd.training.storage.export import model_folder, saved_model
from horovod_dpsgd.training.storage.export.saved_model import SavedModel


class Evaluation(NamedTuple):
    """The scores of a model on some data.

    Attributes:
        data: What was scored, in words.
        summary: The task's own measures, in words.
        figures: The keys of `heldout` in `result.json`, and further ones.
        confusion: For a classifier, how often each class (row) was taken for each (column), in the order of "groups".
        trained_on: How many of the samples the run has trained on, if that is known.
        rows: For a model that writes text, each sample's reference and hypothesis.
    """

    data: str
    summary: str
    figures: dict[str, Any]
    confusion: Tensor | None = None
    trained_on: int | None = None
    rows: Sequence[dict[str, str | int | float]] = ()


class Prediction(NamedTuple):
    """The result for one input.

    Attributes:
        fields: A row of a CSV or JSON file.
        line: For the terminal, after any stream.
    """

    fields: dict[str, str | int | float]
    line: str


@dataclass(frozen=True)
class Request:
    """The inputs and options of `predict`, which its --help describes.

    Attributes:
        stream: Shows a piece of text at once, if the results go to the terminal.
        skip: Reports an input that cannot be used. The line must name it.
    """

    paths: Sequence[Path]
    prompts: Sequence[str]
    stream: Callable[[str], None]
    skip: Callable[[str], None]
    output: Path | None = None
    column: str | None = None
    top: int = 5
    seed: int = 0
    temperature: float = 0.8
    max_new_tokens: int = 200


class TrainedModel:
    """The model of a run. This class can score any `Task`. Nothing writes to the run, or runs code from it.

    Args:
        recipe: The run's, with the device to use now.

    Attributes:
        files: What the task's `save_config` has written.
        options: The options of `predict` that apply, as named in `Request`.
        own_formats: The suffixes of `Request.output` that `predict` writes by itself.
    """

    options: tuple[str, ...] = ()
    own_formats: tuple[str, ...] = ()

    def __init__(self, run: Path, recipe: Recipe, saved: SavedModel, factory: TaskFactory) -> None:
        self.run = run
        self.recipe = recipe
        self.saved = saved
        self._factory = factory
        self.files = run / model_folder.FOLDER

    @cached_property
    def record(self) -> DataRecord | None:
        return DataRecord.load(self.run)

    def evaluate_heldout(self, data_dir: Path | None, learners: Learners) -> Evaluation:
        """Score the model on what the run has held out, which is now in `data_dir`. Collective."""
        task = self.task_of_training(data_dir, learners)
        with HeldoutCheck(task, self.recipe, self.run, is_training=False).watching(learners) as sketches:
            if sketches is not None:
                return self._score_part(task, learners, "heldout", sketches)
        return self.evaluate_task(task, learners)

    def evaluate_named(self, data_dir: Path, learners: Learners) -> Evaluation:
        """Score the model on the data that the user has named, without a split. Collective."""
        if self.is_own_place(data_dir):
            return self.evaluate_heldout(self.recipe.data_dir, learners)
        # If the run's data have no split of their own, all of a copy would be scored, the training samples too
        task = self.task_if_moved(data_dir, learners)
        if task:
            return self.evaluate_task(task, learners)
        return self.evaluate_split(data_dir, None, learners)

    def is_own_place(self, data_dir: Path) -> bool:
        """Return whether the run has read its data from `data_dir`."""
        stored = self.recipe.data_dir
        return stored is not None and data_dir.resolve() == stored.resolve()

    def task_of_training(self, data_dir: Path | None, learners: Learners) -> Task:
        """Return the run's task. Raises DataError for other data, which may give other tokens or states. Collective."""
        task = self.make_task(learners, data_dir=data_dir)
        trained_on = saved_model.data_fingerprint(self.run)
        if trained_on and not task.continues(trained_on):
            raise DataError(
                f"the run was trained on other data than {data_dir} holds now ({trained_on}, not {task.known_by()}): "
                "name a --split if these have splits, or else give the data to score as --data-dir"
            )
        return task

    def task_if_moved(self, data_dir: Path, learners: Learners) -> Task | None:
        """Return the run's task if `data_dir` is a copy of its data, or their new place. Collective."""
        if not self.may_have_moved_to(data_dir):
            return None
        with suppress(UserError):  # other data need not suit the task, and are read by `evaluate_data`
            task = self.make_task(learners, data_dir=data_dir)
            if self.was_trained_on(task):
                return task
        if learners.rank == 0:
            say(f"{data_dir} holds other data than the run was trained on")
        return None

    def may_have_moved_to(self, data_dir: Path) -> bool:
        """Return whether it is worth preparing `data_dir` for training, to compare it with the run's data."""
        stored = self.recipe.data_dir
        return stored is not None and (data_dir.name == stored.name or not stored.exists())

    def was_trained_on(self, task: Task) -> bool:
        trained_on = saved_model.data_fingerprint(self.run)
        return not trained_on or trained_on == task.known_by()

    def evaluate_split(self, data_dir: Path | None, name: str | None, learners: Learners) -> Evaluation:
        """As `evaluate_data`, with the name that the user has typed. Override it to tell val from dev."""
        return self.evaluate_data(data_dir, name and splits.SPLITS.get(name.lower(), name.lower()), learners)

    def evaluate_task(self, task: Task, learners: Learners, part: str = "heldout") -> Evaluation:
        """Score the model on a part of a task's data, as the training loop does. Collective."""
        return self._score_part(task, learners, part, None)

    def _score_part(self, task: Task, learners: Learners, part: str, sketches: Sketches) -> Evaluation:
        model = self.built(task.make_model)
        samples = task.samples if part == "train" else task.heldout_samples
        with progress(learners, samples) as advance:
            figures = evaluate_together(model, task, learners, part, advance, sketches=sketches).figures(task)
        return Evaluation(describe_part(task, part), task.describe_heldout(figures), figures)

    def evaluate_data(self, data_dir: Path | None, split: str | None, learners: Learners) -> Evaluation:
        """Score the model on other data than the run's held-out part. Collective.

        Args:
            data_dir: None for the run's own.
            split: None for the validation split, else the test split, else all data.
        """
        if split not in (None, "train"):
            raise UserError(f"task {self.recipe.task} has only the splits train and heldout, and no {split}")
        task = self.make_task(learners, data_dir=data_dir or self.recipe.data_dir)
        return self.evaluate_task(task, learners, split or "heldout")

    def predict(self, request: Request) -> Iterator[Prediction]:
        """Yield the result for each input, without reading the training data."""
        raise NotImplementedError

    def sources(self) -> list[Path]:
        """Return the files and folders of the model and of its data, which no output may replace."""
        sources = [self.files, Path(self.recipe.model.removeprefix("hf:"))]
        if self.recipe.data_dir:
            sources.append(self.recipe.data_dir)
        return sources

    def make_task(self, learners: Learners, **changes: Any) -> Task:
        """Return the run's task, with these changes to its recipe. Collective."""
        task = make_task(self.recipe.model_copy(update=changes), self._factory, learners)
        run_folder.resume_task(self.run, task)
        return task

    def built(self, make: Callable[[], nn.Module]) -> nn.Module:
        """Return the network that `make` builds under the run's seed, as training has, and then `loaded`."""
        model = seeded.make_model(self.recipe, make)
        copies = (self.saved.folder_of_code() or self.run) / model_folder.FOLDER / earlier_code.SOURCES
        if copies.is_dir() and self.recipe.has_model_file:
            own_network.warn_of_changes(self.recipe, copies)
        return self.loaded(model)

    def loaded(self, model: nn.Module) -> nn.Module:
        """Return `model` with the run's weights, on the device and in evaluation mode."""
        state: dict[str, Any] = {"model": dict(self.saved.weights), "left_out": self.saved.left_out}
        frozen_base.restore(state, model)
        try:
            model.load_state_dict(with_metadata(state["model"], model.state_dict()))
        except RuntimeError as error:
            raise ModelError(f"the weights of {self.run} do not fit the model of its recipe: {error}") from error
        return model.to(self.recipe.device).eval().requires_grad_(False)

    def file(self, name: str, what: str) -> Path:
        """Return one of `files`. Raises DataError if the run lacks it.

        Args:
            what: Its contents, for that message.
        """
        if not (self.files / name).exists():
            why = f"it is older than that file, and train ... --output {self.run} --resume adds it"
            why = "it was trained on synthetic data" if self.recipe.synthetic else why
            raise DataError(f"{self.run} lacks {what} ({model_folder.FOLDER}/{name}): {why}")
        return self.files / name


def describe_part(task: Task, part: str) -> str:
    return f"the {'training' if part == 'train' else 'held-out'} part of {task.data}"


@contextmanager
def progress(learners: Learners, samples: int | None, unit: str = "sample") -> Iterator[Advance]:
    """Show the progress of rank 0 in its share of `samples`."""
    if learners.rank:
        yield lambda _samples: None
        return
    with bar("evaluating", samples and len(range(0, samples, learners.size)), unit, leave=False) as shown:
        yield shown.update
