"""Hold the parts of a training run and its progress, and check that it can continue from a checkpoint."""

import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from torch import nn

from horovod_dpsgd.errors import DataError, RecipeError
from horovod_dpsgd.formats import FORMAT
from horovod_dpsgd.job.disks import Disks
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.pytorch.timeline import Timeline
from horovod_dpsgd.training.config.from_recipe import make_schedule
from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.divergence import DivergenceWatch
from horovod_dpsgd.training.measured import StepRecord
from horovod_dpsgd.training.recorded_task import SplitTask
from horovod_dpsgd.training.same_heldout import HeldoutCheck
from horovod_dpsgd.training.startup.task_checks import check_classes
from horovod_dpsgd.training.storage import earlier_code
from horovod_dpsgd.training.storage.best_model import BestModel
from horovod_dpsgd.training.storage.latest_model import LatestModel
from horovod_dpsgd.training.storage.run_log import RunLog, SilentRunLog, git_revision
from horovod_dpsgd.training.task import Task


class RunState:
    """The state of a `Trainer`, which its coordinator advances, saves and restores.

    Attributes:
        disks: Which ranks see the same `folder`.
        step: The number of steps that the job has taken, as of the end of the last interval.
        schedule: Returns the learning rate of a step.
        log: Writes the metrics and the progress. It is silent until `open_log` is called.
        interrupted_by: The signal that has ended the run, or "".
        samples_before: The size of the training set before the run was resumed.
        code: The git commits that the run has used.
        heldout_check: Warns if evaluations show that the task's split differs between processes.
    """

    def __init__(
        self, recipe: Recipe, task: Task, learners: Learners, folder: Path, model: nn.Module, disks: Disks | None = None
    ) -> None:
        self.recipe = recipe
        self.task = task
        self.learners = learners
        self.folder = folder
        self.model = model
        self.disks = disks or Disks.shared(learners.fixed_group)

        self.step = 0
        self.total_steps = recipe.total_steps(task.samples)
        self.schedule = make_schedule(recipe, task.samples)
        # Random data keep a healthy run at the level of guessing
        failing_loss = 2 * task.chance_loss if recipe.synthetic else task.chance_loss
        self.divergence = DivergenceWatch(failing_loss, recipe.warmup_steps(task.samples), self.total_steps)
        keeps_best = bool(recipe.eval_every or recipe.checkpoint_at_end)
        best_class = LatestModel if isinstance(task, SplitTask) and task.holds_out_test_split else BestModel
        self.best = best_class(folder, writes=keeps_best and self.disks.is_keeper)

        self.log = SilentRunLog()
        self.measured = StepRecord()
        self.timeline = Timeline(recipe.device)
        self.interrupted_by = ""
        self.samples_before = task.samples
        self.code = [learners.fixed_group.by_first(git_revision)]  # now, because the code may change during training
        self.heldout_check = HeldoutCheck(task, recipe, folder)
        self._started = time.perf_counter()
        self._seconds_before = 0.0  # that the run had taken when it was resumed

    @property
    def is_at_end(self) -> bool:
        return self.step >= self.total_steps

    @property
    def seconds(self) -> float:
        """How long the run has taken, including the time before it was resumed."""
        return self._seconds_before + time.perf_counter() - self._started

    def open_log(self) -> None:
        """Make this process the one that reports to the user, from the current step on."""
        task = self.task
        self.log = RunLog(
            self.folder, self.recipe, self.step, self.total_steps, task.reported_as, task.tokens_per_sample
        )

    def begin(self) -> None:
        """Start the clocks and the measurements. Call it before the first step, after any checkpoint is loaded."""
        self.best.begin(self.step)
        if self.learners.rank == 0 and not self.disks.is_shared:
            self.best.warn_if_lost()
        if self.recipe.has_model_file and self.disks.is_keeper:
            earlier_code.update(self.folder, self.task, self.model, self.step)
        self.timeline.restart()
        if self.recipe.device == "cuda":
            torch.cuda.reset_peak_memory_stats()  # the trial may have filled the GPU
        self._started = time.perf_counter()

    def check_resume(self, origin: str, step: int, data: dict[str, Any], classes: Sequence[str] = ()) -> None:
        """Raise UserError unless this run can continue a saved one.

        Args:
            origin: What messages call the saved run.
            step: The step at which it was saved.
            data: Its `Task.known_by()`. An empty one is not compared.
            classes: Its class names. If there are none, they are not compared.
        """
        task = self.task
        self.samples_before = data.get("samples", task.samples)
        total_steps = self.recipe.total_steps(self.samples_before)
        if step > total_steps:
            raise RecipeError(f"{origin} is beyond the {total_steps} steps of this run")
        check_classes(classes, task)
        if data and not task.continues(data):
            problem = f"{origin} was trained on other data: {data}, and not {task.known_by()}"
            raise DataError(f"{problem}. --init-from starts a new run on the present data")

    def state_dict(self) -> dict[str, Any]:
        """Return what a checkpoint holds beside the model and the optimizer."""
        return {
            "format": FORMAT,
            "divergence": self.divergence.state_dict(),
            "seconds": self.seconds,
            "code": self.code,
            "best": self.best.record,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._started = time.perf_counter()
        self._seconds_before = state["seconds"]
        earlier_commits = [commit for commit in state["code"] if commit not in self.code]
        self.code = earlier_commits + self.code
        self.divergence.load_state_dict(state["divergence"])
        if state["best"]:
            self.best.note(state["best"])
