"""Training in a fixed group, for all tasks and all algorithms.

batch -> algorithm.begin_step() -> forward, backward -> algorithm.end_step() -> log

There are two ways to take batches: all learners in step, or each at its own pace. Either way every part of every global
batch is trained on once, and from time to time all learners synchronize to log, evaluate and save.
"""

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from horovod_dpsgd.gossip.async_pairs.counter import SharedCounter
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.seeds import seed_everything, seed_for
from horovod_dpsgd.job.signals import Asked, Pace, Requests, Rounds
from horovod_dpsgd.training import checkpoint, diagnostics, frozen_base, model_folder
from horovod_dpsgd.training.base_trainer import BaseTrainer
from horovod_dpsgd.training.evaluation import Heldout, evaluate_averaged, evaluate_own, own_are_averaged
from horovod_dpsgd.training.from_recipe import make_algorithm
from horovod_dpsgd.training.recipe import Recipe
from horovod_dpsgd.training.result import measurements_of, staleness
from horovod_dpsgd.training.run_log import RESULT, RunLog
from horovod_dpsgd.training.task import Batch, Part, Task

SYNC_SECONDS = 30.0  # the longest time that asynchronous learners train between two synchronizations


class Trainer(BaseTrainer):
    """One run of a recipe on a task, in `folder`. All methods are collective.

    resume_from: the checkpoint to resume from. If it has another number of learners, all start from their mean.
    requests: checkpoint requests from signals, if any.

    step: how many steps all learners had done when they last synchronized.
    interrupted: the signal that asked the run to end, or "".
    """

    def __init__(
        self,
        recipe: Recipe,
        task: Task,
        learners: Learners,
        folder: Path,
        resume_from: checkpoint.Manifest | None = None,
        requests: Requests | None = None,
    ) -> None:
        super().__init__(recipe, task, learners, folder)
        self.algorithm = make_algorithm(recipe, task.samples, self.model, learners)
        self.optimizer, self._network = self.algorithm.optimizer, self.algorithm.network(self._network)
        seed_everything(seed_for("learner", recipe.seed, learners.rank))  # dropout, augmentation
        self._requests = requests or Requests()
        self._requests.save_seconds = 60 * recipe.checkpoint_minutes
        self._writes_base = recipe.save_frozen and learners.rank == 0
        if resume_from is not None:
            self._resume(resume_from)
        parts_done = self.step * learners.size
        self._counter = SharedCounter(learners, parts_done) if self.algorithm.asynchronous else None
        if learners.rank == 0:
            self.log = RunLog(folder, recipe, self.step, self.total_steps)
        self._logged = self.step  # up to which the mean losses are logged

    def train(self) -> dict[str, Any] | None:
        """Train to the end, or until the run has diverged; return what `result.json` holds.

        None if the run was interrupted: there is a checkpoint to resume from, and no result.
        """
        self._started = time.perf_counter()
        self.model.train()
        if self._counter is None:
            self._train_synchronously()
        else:
            self._train_asynchronously(self._counter)
        if self.interrupted:
            self._log_interruption()
            return None
        result = self._result()
        self.log.end(RESULT, result)
        return result

    def close(self) -> None:
        self.log.close()
        self.algorithm.close()
        if self._counter is not None:
            self._counter.free()

    def _train_synchronously(self) -> None:
        """Every learner takes its own part of every global batch."""
        batches = self._batches(Part(step, self.learners.rank) for step in range(self.step, self.total_steps))
        rounds = Rounds(self.learners, self._requests)
        sync_at = self._next_sync(self.total_steps)
        while not self._ended:
            start = time.perf_counter()
            part, batch = next(batches)
            self._train_step(part.step, batch, start)
            done = part.step + 1
            with self.measured.waiting():
                request = rounds.asked(done)
            if request or done == sync_at:  # before the next batch is drawn, so that it is not drawn twice
                self._synchronize(done, request)
                sync_at = self._next_sync(self.total_steps)
        rounds.close()

    def _train_asynchronously(self, counter: SharedCounter) -> None:
        """Every learner takes the next part of a global batch that nobody has taken: a slow one takes fewer."""
        learners, pace = self.learners, Pace(SYNC_SECONDS)

        def parts() -> Iterator[Part]:
            while (part := Part(*divmod(counter.take(), learners.size))).step < self.total_steps:
                yield part

        batches = self._batches(parts())
        sync_at = self._next_sync(self.step + pace.steps)
        while not self._ended:
            start = time.perf_counter()
            part, batch = next(batches, (Part(self.total_steps, 0), None))
            while part.step >= sync_at and not self._ended:  # the others have reached it, or soon will
                with self.measured.waiting():
                    message = self._requests.take(), pace.microseconds(sync_at - self.step)
                    request, slowest = map(max, zip(*learners.gather(message), strict=True))
                pace.adapt(slowest)
                self._synchronize(sync_at, request)
                sync_at = self._next_sync(self.step + pace.steps)
                start = time.perf_counter()
            if batch is not None and not self._ended:
                self._train_step(part.step, batch, start)

    @property
    def _ended(self) -> bool:
        return self.step >= self.total_steps or self.divergence.diverged or bool(self.interrupted)

    def _next_sync(self, latest: int) -> int:
        """The step before which all learners next synchronize: to log, evaluate or save, but not after `latest`."""
        recipe = self.recipe
        intervals = [every for every in (recipe.log_every, recipe.eval_every, recipe.checkpoint_every) if every]
        return min(self.total_steps, latest, *(self.step - self.step % every + every for every in intervals))

    # A step

    def _begin_step(self, step: int, batch: Batch, lr: float) -> float:
        self.algorithm.begin_step()
        if not self.recipe.diagnostics or step % self.recipe.diagnostics_every:
            return 0.0
        start = time.perf_counter()
        with self.log.aside("measuring noise and learning rate"):
            dynamics = diagnostics.measure(self.algorithm, self.recipe, self.task, self._loss, step, batch, lr)
        self.log.metrics(step + 1, dynamics)
        return time.perf_counter() - start

    def _end_step(self) -> None:
        self.algorithm.end_step()

    # Synchronization points

    def _synchronize(self, step: int, request: Asked) -> None:
        """All learners have done their parts of the steps before `step`: log, evaluate and save as needed."""
        self.step = step
        with self.measured.waiting():
            self.algorithm.settle()  # afterwards all learners have finished these steps
        at_end = self.step == self.total_steps
        saves = self._due(self.recipe.checkpoint_every) or (at_end and self.recipe.checkpoint_at_end) or bool(request)
        # Log before a checkpoint, so that a run that resumes from it has nothing left to log
        if saves or at_end or self._due(self.recipe.log_every):
            self._log_interval()
        if self.divergence.diverged:  # a diverged run cannot be resumed
            return
        if self._due(self.recipe.eval_every) and not at_end:  # at the end it is done anyway
            self._evaluate(self.task.interim_samples)
        if saves:
            self._save_checkpoint()
        if request:
            self.log.say(f"checkpoint after step {self.step}, as requested")
        if request is Asked.END and not at_end:
            self.interrupted = next(filter(None, self.learners.gather(self._requests.by_signal)))

    def _due(self, every: int) -> bool:
        return bool(every) and self.step % every == 0

    def _evaluate(self, interim_samples: int | None = None) -> Heldout:
        """Evaluate the averaged model on the held-out part, or on the task's interim subset of it, and log it."""
        learners, samples = self.learners, interim_samples or self.task.heldout_samples
        part = "interim" if interim_samples else "heldout"
        with self.log.aside(
            "evaluating", samples and len(range(learners.rank, samples, learners.size)), "sample"
        ) as advance:
            heldout = evaluate_averaged(self.algorithm, self.task, advance, part)
        self.log.metrics(self.step, heldout.metrics())
        return heldout

    def _log_interval(self) -> None:
        """Log every step's mean loss since the last time."""
        if self._logged == self.step:
            return
        sums, times = self.measured.take_losses(self._logged, self.step)
        with self.measured.waiting():  # a learner that ran ahead waits here, and not in a step
            losses = self.learners.mean(sums).tolist()  # a step has as many parts as there are learners
        losses = self.learners.broadcast(losses)  # MPI need not give all the same bits, and all must agree
        self.divergence.see(self._logged, losses)
        self.log.metrics(self.step, self._training_metrics(losses) | times)
        if self.algorithm.staleness is not None:
            self.log.histogram(self.step, "staleness", staleness(self.algorithm))
        self._logged = self.step

    # Checkpoints and the result

    def _save_checkpoint(self) -> None:
        state = {"algorithm": self.algorithm.state_dict(), **self._run_state()}
        folder, keep = self.folder / "checkpoints", self.recipe.keep
        with self.log.aside("saving a checkpoint"):
            base = self.learners.patient().by_first(lambda: model_folder.base_weights(self.folder, self.model))
            frozen_base.leave_out(state["algorithm"], base, self.folder if self._writes_base else None)
            self._writes_base = False
            checkpoint.save(folder, self.step, state, self.learners, keep, self.task.known_by())
        self._requests.saved()

    def _resume(self, manifest: checkpoint.Manifest) -> None:
        if manifest.learners != self.learners.size:
            state = checkpoint.load_mean(manifest, self.learners)
            state["algorithm"]["step"] = manifest.step  # asynchronous learners have saved different steps
            seed_everything(seed_for("learner", self.recipe.seed, self.learners.rank, manifest.step))
        else:
            state = checkpoint.load(manifest, self.learners)
        self.learners.patient().all_or_none(lambda: frozen_base.restore(state["algorithm"], self.model), "resuming")
        self._load_run_state(state)
        self.algorithm.load_state_dict(state["algorithm"])
        self.step = manifest.step

    def _result(self) -> dict[str, Any]:
        """Evaluate the run, which has ended, and return its result."""
        time_and_code, heldout = self._time_and_code(), self._evaluate()
        self.divergence.end(self.step, heldout.loss)
        by_learner = self._evaluate_own(heldout) if self.recipe.eval_own else None
        measurements = measurements_of(self.recipe, self.algorithm, self.measured, by_learner)
        return self.outcome(heldout) | measurements | time_and_code

    def _evaluate_own(self, averaged: Heldout) -> list[Heldout]:
        """Evaluate the learners' own models, unless they are the averaged one."""
        if own_are_averaged(self.algorithm):
            return [averaged] * self.learners.size
        with self.log.aside("evaluating the learners' own models", self.task.heldout_samples, "sample") as advance:
            return evaluate_own(self.algorithm, self.task, advance)
