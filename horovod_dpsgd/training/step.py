"""Take one training step: begin the communication, compute the gradient, finish the communication, and update."""

import time
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import cast

from torch import Tensor

from horovod_dpsgd.algorithms.dpsgd import DPSGD
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.pytorch import embeddings, timeline
from horovod_dpsgd.pytorch.batches import Batch, count_samples
from horovod_dpsgd.training import diagnostics, link_choice, rehearsal
from horovod_dpsgd.training.config.from_recipe import autocast
from horovod_dpsgd.training.coordinators import Coordinator
from horovod_dpsgd.training.delays import Stopwatch, delay
from horovod_dpsgd.training.micro_batches import MicroBatches
from horovod_dpsgd.training.run_state import RunState
from horovod_dpsgd.training.startup import kernels, random_state

NO_SAMPLES = (
    "the task's batch for step {step} has no samples, and so no mean loss: keep at least one in each batch, "
    "or leave unusable samples out of the data set"
)


class TrainingStep:
    """The body of the training loop. Call it with the job's step and this rank's micro-batches.

    Args:
        state: The run, whose schedule gives the learning rate, and which records the loss.
        coordinator: Supplies the network, the optimizer and the algorithm's communication.
    """

    def __init__(self, state: RunState, coordinator: Coordinator) -> None:
        self._state = state
        self._coordinator = coordinator
        self._recipe = state.recipe
        self._cutter = MicroBatches(state.task)
        self._steps_begun = 0  # by this job
        self._reviewed_steps: Collection[int] = link_choice.REVIEWED_STEPS
        self._stopwatch: Stopwatch | None = None  # times the computation, only to simulate stragglers
        if self._recipe.jitter or self._recipe.slow_learner:
            self._stopwatch = Stopwatch(self._recipe.device)

    def __call__(self, step: int, micro_batches: list[Batch]) -> None:
        if not micro_batches:
            raise DataError(NO_SAMPLES.format(step=step + 1))
        state = self._state
        coordinator = self._coordinator
        lr = state.schedule(step)
        for group in coordinator.optimizer.param_groups:
            group["lr"] = lr

        backward = self._begin(micro_batches)
        if self._recipe.diagnostics and step % self._recipe.diagnostics_every == 0:
            self._log_diagnostics(step, micro_batches, lr)
        if self._stopwatch:
            self._simulate_straggler(self._stopwatch)  # before the gradients, which SSGD sends as they come
        with self._stopwatch or nullcontext():
            coordinator.optimizer.zero_grad()
            loss = backward(micro_batches)
        if not count_samples(micro_batches[0]) and not loss.isfinite():  # a sum over no samples is a valid loss
            raise DataError(NO_SAMPLES.format(step=step + 1))
        coordinator.end_step()  # averages the weights or the gradients, and steps the optimizer

        state.measured.end_step(step, loss, coordinator.algorithm.exposed_seconds)
        state.log.done(step + 1)

    def _begin(self, micro_batches: list[Batch]) -> Callable[[list[Batch]], Tensor]:
        """Start the step's communication, and return the function that computes its gradient."""
        state = self._state
        coordinator = self._coordinator
        self._steps_begun += 1
        if coordinator.must_fit_to_link:
            if not rehearsal.is_harmless(state):
                return self._backward_then_fit_to_link
            self._fit_to_link_by_rehearsal(micro_batches)
        # DPSGD's weights travel during the computation. If the last `end_step` has not sent them, this call does.
        coordinator.begin_step()
        if self._steps_begun in self._reviewed_steps and link_choice.can_compress_far_less(state):
            return self._backward_then_review_link
        return self._backward

    def _backward(self, micro_batches: list[Batch]) -> Tensor:
        """Add the gradient of the mean loss over all samples to `p.grad`, and return that loss."""
        divisors = self._cutter.loss_divisors(micro_batches)
        passes = self._coordinator.count_passes(len(micro_batches))
        for _ in range(passes - len(micro_batches)):
            self._idle_pass(micro_batches[-1])
        losses = []
        for index, micro_batch in enumerate(micro_batches):
            is_last = index == len(micro_batches) - 1
            with self._coordinator.micro_batch(is_last), self._cheaper_pass(len(micro_batches)):
                loss = self._loss(micro_batch) / divisors[index]
                with self._coordinator.last_backward() if is_last else nullcontext():
                    loss.backward()
            losses.append(loss.detach())
        return sum(losses[1:], start=losses[0])  # starting from 0 would launch one more kernel

    def _idle_pass(self, batch: Batch) -> None:
        """Take a pass that changes neither gradients nor random state, for ranks that need this rank's shards."""
        with self._coordinator.micro_batch(is_last=False), random_state.preserved():
            (0 * self._loss(batch)).backward()

    def _cheaper_pass(self, passes: int) -> AbstractContextManager[None]:
        """Return the context that saves time and memory if a task has cut its batch into further, small passes."""
        recipe = self._recipe
        if passes > recipe.accumulate and recipe.device == "cpu" and not (recipe.compile or recipe.shard_model):
            return embeddings.adding_rows(self._state.model)
        return nullcontext()

    def _loss(self, batch: Batch) -> Tensor:
        with autocast(self._recipe):
            return self._state.task.loss(self._coordinator.network, batch)

    @contextmanager
    def _measuring_link(self) -> Iterator[None]:
        """The block is no part of a step, of the split of the run's time, or of the estimate of the time left."""
        with self._state.measured.paused(), self._state.log.aside("measuring the link"), timeline.section(None):
            yield

    def _fit_to_link_by_rehearsal(self, micro_batches: list[Batch]) -> None:
        state = self._state
        with self._measuring_link():
            seconds = rehearsal.step_seconds(state, self._backward, micro_batches)
            self._coordinator.fit_to_link(seconds, is_warmed_up=True)

    def _backward_then_fit_to_link(self, micro_batches: list[Batch]) -> Tensor:
        """Like `_backward`, in a step whose weights are sent only once its time has decided their compression."""
        state = self._state
        loss, seconds = rehearsal.timed(state, self._backward, micro_batches)
        needs_warm_up = self._recipe.device == "cuda" or self._recipe.compile
        with self._measuring_link():
            self._coordinator.fit_to_link(seconds, is_warmed_up=not needs_warm_up)
        self._coordinator.begin_step()
        return loss

    def _backward_then_review_link(self, micro_batches: list[Batch]) -> Tensor:
        """Like `_backward`, in a step whose time shows whether the run still needs its compression."""
        state = self._state
        loss, seconds = rehearsal.timed(state, self._backward, micro_batches)
        with self._measuring_link():
            has_advised = link_choice.review(state, cast(DPSGD, self._coordinator.algorithm), seconds)
        if has_advised:
            self._reviewed_steps = ()
        return loss

    def _log_diagnostics(self, step: int, micro_batches: list[Batch], lr: float) -> None:
        state = self._state
        algorithm = self._coordinator.algorithm
        with state.measured.paused(), state.log.aside("measuring noise and learning rate"):
            with timeline.section("evaluating"), kernels.full_precision():
                dynamics = diagnostics.measure(algorithm, self._recipe, state.task, self._loss, step, micro_batches, lr)
            state.log.metrics(step + 1, dynamics)

    def _simulate_straggler(self, stopwatch: Stopwatch) -> None:
        """Sleep for the delay of `slow_learner` and `jitter`, in proportion to the last step's compute time."""
        recipe = self._recipe
        rank = self._state.learners.rank
        slow_rank, factor = recipe.slow_rank_and_factor
        slowdown = factor if rank == slow_rank else 1.0
        relative_delay = delay(slowdown, recipe.jitter, recipe.seed, rank, self._coordinator.algorithm.step)
        if relative_delay > 0:
            time.sleep(relative_delay * stopwatch.seconds)
