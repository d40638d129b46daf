"""What training is for all tasks, algorithms and kinds of job: the model, the batches and the step."""

import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from horovod_dpsgd.algorithms import Algorithm
from horovod_dpsgd.algorithms.decentralized import Decentralized
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.seeds import seed_everything
from horovod_dpsgd.training.delays import Stopwatch, delay
from horovod_dpsgd.training.divergence import DivergenceWatch
from horovod_dpsgd.training.evaluation import Heldout
from horovod_dpsgd.training.from_recipe import make_schedule
from horovod_dpsgd.training.measured import StepRecord
from horovod_dpsgd.training.recipe import Recipe
from horovod_dpsgd.training.result import epochs_of, outcome_of
from horovod_dpsgd.training.run_log import INTERRUPTED, SilentRunLog, git_revision
from horovod_dpsgd.training.task import Batch, Part, Sampler, Task, split, to_device
from horovod_dpsgd.training.task_checks import check_batch_norm


class BaseTrainer(ABC):
    """Trains a recipe on a task, in `folder`. Subclasses decide how learners agree on steps, evaluations and saves.

    interrupted: the signal that asked the run to end, or "".
    code: the git commits that the run has used.
    """

    algorithm: Algorithm
    optimizer: torch.optim.Optimizer

    def __init__(self, recipe: Recipe, task: Task, learners: Learners, folder: Path) -> None:
        self.recipe, self.task, self.learners, self.folder = recipe, task, learners, folder
        self.total_steps = recipe.total_steps(task.samples)
        self.schedule = make_schedule(recipe, task.samples)
        seed_everything(recipe.seed)
        self.model = learners.fixed_group.all_or_none(task.make_model, "making the model").to(recipe.device)
        check_batch_norm(self.model, task, recipe, learners.size)
        # The same weights, and called as the model is
        self._network = cast(torch.nn.Module, torch.compile(self.model)) if recipe.compile else self.model
        self.divergence = DivergenceWatch(task.chance_loss, recipe.warmup_steps(task.samples), self.total_steps)
        self.step, self.interrupted = 0, ""
        self._started, self._seconds_before = time.perf_counter(), 0.0  # before: until the run was resumed
        self.code = [learners.fixed_group.by_first(git_revision)]  # now, because the code may change during training
        self.log, self.measured = SilentRunLog(), StepRecord()
        self._computing = Stopwatch(recipe.device) if recipe.jitter or recipe.slow_learner else None

    def description(self) -> str:
        """Return the run's topology, length, data, model and folder, in one line."""
        recipe, task = self.recipe, self.task
        weights = sum(p.numel() for p in self.model.parameters())
        trained = sum(p.numel() for p in self.model.parameters() if p.requires_grad)
        origin = "pretrained" if task.pretrained else "randomly initialized"
        frozen = f", {trained:,} trainable" if trained < weights else ""
        network = f"{task.network or recipe.model} ({weights:,} weights, {origin}{frozen})"
        length = f"{self.total_steps} steps ({self.total_steps / recipe.steps_per_epoch(task.samples):.3g} epochs)"
        if isinstance(self.algorithm, Decentralized):
            length = f"topology {self.algorithm.topology_name} by {self.algorithm.exchange.route}, {length}"
        return f"{length}, {task.data}, {network} -> {self.folder}"

    @property
    def samples(self) -> int:
        """How many samples all learners have trained on."""
        return self.step * self.recipe.batch_size

    def outcome(self, heldout: Heldout | None = None) -> dict[str, Any]:
        """Return the result without its measurements. heldout: None if the run was interrupted."""
        run = self.recipe, self.task, self.algorithm, self.learners, self.divergence
        return outcome_of(*run, self.step, self.samples, heldout)

    def _log_interruption(self) -> None:
        self.log.end(INTERRUPTED, {"step": self.step, "by": self.interrupted} | self.outcome() | self._time_and_code())

    def _begin_step(self, step: int, batch: Batch, lr: float) -> float:
        """Start the step's communication. Returns the seconds spent on work that is no part of the step."""
        return 0.0

    def _accumulating(self) -> AbstractContextManager[None]:
        """Return the context of each backward pass but the last of a step."""
        return nullcontext()

    @abstractmethod
    def _end_step(self) -> None:
        """Clip the gradients, finish the communication, and update the weights."""

    def _batches(self, parts: Iterable[Part]) -> Iterator[tuple[Part, Batch]]:
        """This learner's batches: the samples of these parts of global batches."""
        recipe = self.recipe
        sampler = Sampler(self.task.samples, recipe.batch_size, self.learners.size, recipe.seed, self.task.order)
        taken: deque[Part] = deque()  # a task may ask for batches ahead of their use

        def indices() -> Iterator[Tensor]:
            for part in parts:
                taken.append(part)
                yield sampler.indices(part)

        for batch in self.task.train_batches(indices()):
            yield taken.popleft(), to_device(batch, recipe.device)

    def _train_step(self, step: int, batch: Batch, start: float) -> None:
        """Take a step, which began at `start` by the performance counter, when its batch was asked for."""
        lr = self.schedule(step)
        for group in self.optimizer.param_groups:
            group["lr"] = lr
        start += self._begin_step(step, batch, lr)
        if self._computing:
            self._simulate_straggler(self._computing)  # before the gradients, which SSGD sends as they come
        with self._computing or nullcontext():
            self.optimizer.zero_grad()
            loss = self._backward(batch)
        self._end_step()
        self.measured.add(step, loss, time.perf_counter() - start, self.algorithm.exposed_seconds)
        self.log.done(step + 1)

    def _backward(self, batch: Batch) -> Tensor:
        """Add the gradient of the batch's mean loss to `p.grad`, in `accumulate` micro-batches; return that loss."""
        losses, parts = [], split(batch, self.recipe.accumulate)
        for part in parts:
            with nullcontext() if part is parts[-1] else self._accumulating():
                loss = self._loss(part) / self.recipe.accumulate
                loss.backward()
            losses.append(loss.detach())
        return sum(losses[1:], losses[0])

    def _loss(self, batch: Batch) -> Tensor:
        with torch.autocast(self.recipe.device, torch.bfloat16, enabled=self.recipe.amp):
            return self.task.loss(self._network, batch)

    def _simulate_straggler(self, computing: Stopwatch) -> None:
        """Sleep for the delay of `slow_learner` and `jitter`, in proportion to the last step's compute time."""
        recipe, own_rank = self.recipe, self.learners.rank
        rank, factor = recipe.slow_rank_and_factor
        late = delay(factor if rank == own_rank else 1.0, recipe.jitter, recipe.seed, own_rank, self.algorithm.step)
        if late > 0:
            time.sleep(late * computing.seconds)

    def _training_metrics(self, losses: list[float]) -> dict[str, float]:
        return {
            "epoch": epochs_of(self.samples, self.recipe, self.task),
            "lr": self.schedule(self.step - 1),
            "train_loss": float(np.mean(losses)),
            "train_loss_max": float(np.max(losses)),
        }

    def _run_state(self) -> dict[str, Any]:
        """Return what a checkpoint holds beside the model and the optimizer."""
        return {"divergence": self.divergence.state_dict(), "seconds": self._seconds(), "code": self.code}

    def _load_run_state(self, state: dict[str, Any]) -> None:
        self._started, self._seconds_before = time.perf_counter(), state["seconds"]
        self.code = [*(commit for commit in state["code"] if commit not in self.code), *self.code]
        self.divergence.load_state_dict(state["divergence"])

    def _seconds(self) -> float:
        """How long the run has taken, all its parts together."""
        return self._seconds_before + time.perf_counter() - self._started

    def _time_and_code(self) -> dict[str, Any]:
        return {"wall_seconds": self._seconds(), "git": " then ".join(map(str, self.code)) if any(self.code) else None}
