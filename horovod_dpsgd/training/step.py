"""One training step: begin the communication, compute the gradient, finish the communication, and update."""

import time
from contextlib import nullcontext

import torch
from torch import Tensor

from horovod_dpsgd.pytorch import timeline
from horovod_dpsgd.training import diagnostics
from horovod_dpsgd.training.coordinators import Coordinator
from horovod_dpsgd.training.delays import Stopwatch, delay
from horovod_dpsgd.training.run_state import RunState
from horovod_dpsgd.training.startup import kernels
from horovod_dpsgd.training.task import Batch, split


class TrainingStep:
    """Call it with the job's step and this rank's batch."""

    def __init__(self, state: RunState, coordinator: Coordinator) -> None:
        self._state = state
        self._coordinator = coordinator
        self._recipe = recipe = state.recipe
        self._computing = Stopwatch(recipe.device) if recipe.jitter or recipe.slow_learner else None

    def __call__(self, step: int, batch: Batch) -> None:
        state = self._state
        coordinator = self._coordinator
        recipe = self._recipe
        lr = state.schedule(step)
        for group in coordinator.optimizer.param_groups:
            group["lr"] = lr
        coordinator.begin_step()
        if recipe.diagnostics and step % recipe.diagnostics_every == 0:
            self._log_diagnostics(step, batch, lr)
        if self._computing:
            self._simulate_straggler(self._computing)  # before the gradients, which SSGD sends as they come
        with self._computing or nullcontext():
            coordinator.optimizer.zero_grad()
            loss = self._backward(batch)
        coordinator.end_step()
        state.measured.end_step(step, loss, coordinator.algorithm.exposed_seconds)
        state.log.done(step + 1)

    def _backward(self, batch: Batch) -> Tensor:
        """Add the gradient of the batch's mean loss to `p.grad`, in `accumulate` micro-batches; return that loss."""
        losses = []
        parts = split(batch, self._recipe.accumulate)
        for part in parts:
            with self._coordinator.micro_batch(is_last=part is parts[-1]):
                loss = self._loss(part) / self._recipe.accumulate
                loss.backward()
            losses.append(loss.detach())
        return sum(losses[1:], losses[0])

    def _loss(self, batch: Batch) -> Tensor:
        with torch.autocast(self._recipe.device, torch.bfloat16, enabled=self._recipe.amp):
            return self._state.task.loss(self._coordinator.network, batch)

    def _log_diagnostics(self, step: int, batch: Batch, lr: float) -> None:
        state = self._state
        algorithm = self._coordinator.algorithm
        with state.measured.paused(), state.log.aside("measuring noise and learning rate"):
            with timeline.section("evaluating"), kernels.full_precision():
                dynamics = diagnostics.measure(algorithm, self._recipe, state.task, self._loss, step, batch, lr)
            state.log.metrics(step + 1, dynamics)

    def _simulate_straggler(self, computing: Stopwatch) -> None:
        """Sleep for the delay of `slow_learner` and `jitter`, in proportion to the last step's compute time."""
        recipe = self._recipe
        own_rank = self._state.learners.rank
        step = self._coordinator.algorithm.step
        rank, factor = recipe.slow_rank_and_factor
        late = delay(factor if rank == own_rank else 1.0, recipe.jitter, recipe.seed, own_rank, step)
        if late > 0:
            time.sleep(late * computing.seconds)
