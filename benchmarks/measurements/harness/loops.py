"""Compare training steps of this project's loop with the same steps in a bare PyTorch loop, with one learner.

The loops alternate. Each round trains a new model for a number of steps. All that the loop does between the first and
the last batch is timed: schedule, losses, divergence check, logging. Evaluation and checkpoints come at the end, and
are not timed.
"""

import io
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import redirect_stderr, redirect_stdout
from itertools import pairwise
from pathlib import Path
from statistics import fmean
from typing import cast

import torch
from torch import Tensor, nn

from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.pytorch.batches import loss_divisors, to_device
from horovod_dpsgd.training import Batch, Recipe, Task
from horovod_dpsgd.training.config.from_recipe import make_optimizer
from horovod_dpsgd.training.loop import Trainer

BARE = "bare PyTorch loop"
OURS = "horovod_dpsgd's loop"
# Untimed steps of a round: the first, which may initialize something, and the last, whose end is not recorded
UNTIMED = 2


class Timed:
    """Records when each training batch of a task was requested, and how long it took to make.

    The latter is correct only without prefetching.

    Attributes:
        shares: For each run of our loop, the share of its timed steps spent on making batches.
    """

    def __init__(self, task: Task) -> None:
        self.task = task
        self.request_times: list[float] = []
        self.shares: list[float] = []
        self._making: list[float] = []  # seconds for each batch
        self._batches = task.train_batches
        task.train_batches = self._train_batches  # type: ignore[method-assign]

    def _train_batches(self, indices: Iterable[Tensor]) -> Iterator[Batch]:
        self.request_times = []
        self._making = []
        for batch in self._batches(self._record_requests(indices)):
            self._making.append(time.perf_counter() - self.request_times[-1])
            yield batch

    def _record_requests(self, indices: Iterable[Tensor]) -> Iterator[Tensor]:
        for chosen in indices:
            if torch.cuda.is_initialized():  # the kernels in the queue belong to earlier steps
                torch.cuda.synchronize()
            self.request_times.append(time.perf_counter())
            yield chosen

    @property
    def seconds(self) -> list[float]:
        """Return the seconds of each timed step."""
        return [end - start for start, end in pairwise(self.request_times[1:])]

    @property
    def data_share(self) -> float:
        """Return the share of the timed steps spent on making batches."""
        return sum(self._making[1:-1]) / sum(self.seconds)


def train_ours(recipe: Recipe, timed: Timed, learners: Learners) -> float:
    """Train by this project's loop, and return the mean seconds per step."""
    hidden = io.StringIO()  # the run's plan and its progress bar
    with tempfile.TemporaryDirectory() as folder, redirect_stdout(hidden), redirect_stderr(hidden):
        trainer = Trainer(recipe, timed.task, learners, Path(folder))
        trainer.train()
        trainer.close()
    timed.shares.append(timed.data_share)
    return fmean(timed.seconds)


def train_bare(recipe: Recipe, timed: Timed) -> float:
    """Train by a bare PyTorch loop, and return the mean seconds per step. A step computes the same as in our loop."""
    task = timed.task
    torch.manual_seed(recipe.seed)
    model = task.make_model().to(recipe.device)
    network = cast(nn.Module, torch.compile(model)) if recipe.compile else model
    optimizer = make_optimizer(recipe, model)
    order = torch.randperm(task.samples).split(recipe.batch_size)
    whole = len(order) - (task.samples % recipe.batch_size > 0)  # batches of full size
    for batch in task.train_batches(order[step % whole] for step in range(recipe.total_steps(task.samples))):
        optimizer.zero_grad()
        parts = [to_device(part, recipe.device) for part in task.micro_batches(batch, recipe.accumulate)]
        for part, divisor in zip(parts, loss_divisors(parts), strict=True):
            with torch.autocast(recipe.device, torch.bfloat16, enabled=recipe.amp):
                loss = task.loss(network, part) / divisor
            loss.backward()
        if recipe.clip_norm is not None:
            nn.utils.clip_grad_norm_(model.parameters(), recipe.clip_norm)
        optimizer.step()
    return fmean(timed.seconds)
