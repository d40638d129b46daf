"""Run the training loop, which is the same for all tasks, all algorithms and all kinds of job."""

from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import numpy as np

from horovod_dpsgd.job.disks import Disks
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.signals import Requests
from horovod_dpsgd.pytorch import timeline
from horovod_dpsgd.training import coordinators, messages
from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.evaluation import Advance, Heldout
from horovod_dpsgd.training.result import epochs_of, outcome_of, resources_of
from horovod_dpsgd.training.run_state import RunState
from horovod_dpsgd.training.startup import initial_model
from horovod_dpsgd.training.step import TrainingStep
from horovod_dpsgd.training.storage.checkpoints.search import Found
from horovod_dpsgd.training.storage.run_log import INTERRUPTED
from horovod_dpsgd.training.task import Task

ADVICE_AFTER_SECONDS = 300  # before that, the waits of the start-up would distort the advice on bottlenecks


class Trainer:
    """Train a task as a recipe says, and write the run folder. All methods are collective.

    Its `Coordinator` supplies what depends on the kind of job: who takes which batch, how learners combine numbers, and
    how the run is stored.

    Args:
        recipe: The algorithm and its hyperparameters.
        task: The data, the model and the loss.
        learners: The ranks of the job.
        folder: The run folder, which gets the log, the checkpoints and the result.
        resume_from: The checkpoint to resume from. An elastic job finds its own.
        requests: What signals ask for, such as a checkpoint. An elastic job handles signals by itself.
        disks: Which ranks see the same `folder`. By default all do.
        resume_step: The step to which an elastic job goes back.
    """

    def __init__(
        self,
        recipe: Recipe,
        task: Task,
        learners: Learners,
        folder: Path,
        resume_from: Found | None = None,
        requests: Requests | None = None,
        disks: Disks | None = None,
        resume_step: int | None = None,
    ) -> None:
        self.recipe = recipe
        self.task = task
        self.model = initial_model.make(recipe, task, learners, folder)
        self.state = RunState(recipe, task, learners, folder, self.model, disks)
        self.coordinator = coordinators.create(self.state, resume_from, requests, resume_step)
        self._train_step = TrainingStep(self.state, self.coordinator)
        self._has_advised = False

    def train(self) -> dict[str, Any] | None:
        """Train to the end, or until the run has diverged.

        Returns:
            What `result.json` holds, or None if the run was interrupted. It then has a checkpoint to resume from.
        """
        state = self.state
        try:
            with state.timeline.recording():
                self._train_steps()
                return self._finish()
        except coordinators.Interrupted as interruption:
            state.interrupted_by = str(interruption)
            state.log.end(INTERRUPTED, {"step": state.step, "by": state.interrupted_by} | self.outcome())
            return None

    def _train_steps(self) -> None:
        state = self.state
        coordinator = self.coordinator
        self.model.train()
        with coordinator.running():
            state.begin()
            state.log.say(messages.plan(state, coordinator))
            if state.step == 0 and self.task.evaluates_at_start:
                self._evaluate_initial_model()
            for interval in coordinator.intervals():
                for step, batch in interval:
                    self._train_step(step, batch)
                due = coordinator.end_interval()
                if due.log:
                    self._log_losses()
                if coordinator.has_diverged():
                    break
                if due.evaluation and not state.is_at_end:
                    self._evaluate()
                coordinator.save_if_due()

    def close(self) -> None:
        """Finish writing the run folder, and end the communication."""
        self.state.best.wait()
        self.state.log.close()
        self.coordinator.close()

    def outcome(self, heldout: Heldout | None = None) -> dict[str, Any]:
        """Return what the run has reached: its result, without the measurements of time and traffic.

        Args:
            heldout: The final evaluation, or None if the run was interrupted.
        """
        coordinator = self.coordinator
        outcome = outcome_of(self.state, coordinator.algorithm, coordinator.samples, heldout)
        return outcome | coordinator.attendance()

    def _log_losses(self) -> None:
        """Log the training losses since the last time, and watch them for divergence."""
        state = self.state
        coordinator = self.coordinator
        steps, losses, times = coordinator.take_losses()
        for step, loss in zip(steps, losses, strict=True):
            state.divergence.see(step, [loss])
        metrics = {
            "epoch": epochs_of(coordinator.samples, self.recipe, self.task),
            "lr": state.schedule(state.step - 1),
            "train_loss": float(np.mean(losses)),
            "train_loss_max": float(np.max(losses)),
        }
        coordinator.log_metrics(metrics | times)
        self._advise_on_bottlenecks()

    def _advise_on_bottlenecks(self) -> None:
        """Say once what would make the run faster, if it spends much of its time waiting."""
        state = self.state
        seconds = state.timeline.seconds()  # also after the advice, because it frees the timeline's events
        if not self._has_advised and sum(seconds.values()) > ADVICE_AFTER_SECONDS:
            for line in messages.remedies(state, seconds):
                state.log.say(line)
                self._has_advised = True

    @property
    def _compared_part(self) -> str:
        """The samples on which all models of a run are compared. Only its result needs the whole held-out set."""
        return "interim" if self.task.interim_samples else "heldout"

    def _evaluate_initial_model(self) -> None:
        """Evaluate the weights that all learners begin with. They stay the best if training only harms them."""
        state = self.state
        with (
            timeline.section("evaluating"),
            self.coordinator.before_first_step() as ranks,
            self._evaluation_bar(self._compared_part, ranks) as advance,
        ):
            heldout = self.coordinator.evaluate_on(ranks, self._compared_part, advance)
        self.coordinator.keep_if_best(heldout)
        self.coordinator.log_metrics(heldout.metrics())
        state.log.say(messages.initial_evaluation(state, heldout))

    def _evaluate(self, is_final: bool = False) -> Heldout:
        """Evaluate the mean of the learners' models, and keep it if it is the best so far."""
        state = self.state
        self.model.zero_grad()  # makes room for the copy of this learner's own weights
        with timeline.section("evaluating"), self.coordinator.averaged():
            compared = self._score(self._compared_part, is_final)
            heldout = compared
            if is_final and self._compared_part == "interim":
                heldout = self._score("heldout", is_final)
            is_best = self.coordinator.keep_if_best(compared)
            if is_final:
                self.coordinator.keep_final_mean()
        self.coordinator.log_metrics(heldout.metrics())
        # The summary reports the final evaluation, but only `compared` is of the same samples as the initial one
        if not is_final or (self.task.evaluates_at_start and compared is not heldout):
            state.log.say(messages.evaluation(state, compared, is_best))
        return heldout

    def _score(self, part: str, is_final: bool) -> Heldout:
        """Evaluate the model on "interim" or "heldout"."""
        learners = self.state.learners
        # Elastic learners join at any time, so they would disagree on which evaluation is the first
        is_checked = part == "heldout" and (is_final or learners.fixed_group.size == learners.size)
        with (
            self.state.heldout_check.watching(learners, is_checked) as sketches,
            self._evaluation_bar(part, learners) as advance,
        ):
            return self.coordinator.evaluate(part, advance, sketches)

    def _evaluation_bar(self, part: str, ranks: Learners) -> AbstractContextManager[Advance]:
        """Show the progress in this rank's shard of a part that these ranks evaluate together."""
        samples = self.task.interim_samples if part == "interim" else self.task.heldout_samples
        if samples:  # a task need not know their number
            samples = len(range(ranks.rank, samples, ranks.size))
        return self.state.log.aside("evaluating", samples, "sample")

    def _finish(self) -> dict[str, Any]:
        """Evaluate the run, which has ended, and write its result."""
        state = self.state
        coordinator = self.coordinator
        seconds = state.seconds
        heldout = self._evaluate(is_final=True)
        state.divergence.end(state.step, heldout.loss)
        with timeline.section("evaluating"):
            measurements = coordinator.final_measurements(heldout)
        measurements |= resources_of(state)
        state.best.wait()
        result = self.outcome(heldout) | measurements | {"wall_seconds": seconds}
        coordinator.write_result(result)
        return result
