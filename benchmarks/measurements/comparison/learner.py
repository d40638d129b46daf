"""The task, and the training loop that all methods share."""

import os
import signal
import time
from functools import cache
from pathlib import Path

import torch
from torch import Tensor, nn

from benchmarks.measurements.comparison.methods import Step, TrainingState, by_ddp, by_dpsgd, by_torchft
from benchmarks.measurements.comparison.plan import BASELINES, OF_TORCHFT, PlannedRun
from benchmarks.nlp.language_task import LanguageTask
from horovod_dpsgd.training.config import recipe_file

BETA_1 = 0.9
CLIP_NORM = 0.25
PRETRAINING_STEPS = 200
PRETRAINING_BATCH = 16
PRETRAINING_LR = 0.003
PRETRAINING_BETA_2 = 0.95
EVALUATIONS = (0.2, 0.85)  # as fractions of the time. No method is recovering from a fault then
EVALUATION_BATCHES = 5  # as long as an evaluation takes


class SharedProgress:
    """Memory that the learners share with the process that measures them, with a row for each learner."""

    def __init__(self, run: PlannedRun, initial: Tensor) -> None:
        self.initial = initial
        self.weights = initial.repeat(len(run.speeds), 1).share_memory_()
        # start, end: on the monotonic clock, 0 until then. mean_seconds: what the last evaluation waited for its model
        times = torch.zeros(3, len(run.speeds), dtype=torch.float64).share_memory_().numpy()
        self.start, self.end, self.mean_seconds = times
        # pids: of the process that has written the row.
        # batches: see `Step`. computed: its own batches. late: the seconds by which these took too long in all.
        counters = torch.zeros(5, len(run.speeds), dtype=torch.float64).share_memory_().numpy()
        self.ready, self.pids, self.batches, self.computed, self.late = counters

    def wait_for_start(self, index: int) -> None:
        self.ready[index] = 1
        while not self.start[index]:
            time.sleep(0.01)

    def publish(self, index: int, model: nn.Module) -> None:
        torch.cat([p.detach().flatten() for p in model.parameters()], out=self.weights[index])


def language_task(text: Path, width: int, **data_options: int) -> LanguageTask:
    """Return the task of the recipe novels-cpu for any text."""
    # The tokens of the published runs, so that new losses can be compared with theirs
    options = {"heldout_blocks": 1024, "tokenize": "lines"} | data_options
    keys = {"task": "text", "device": "cpu", "data_dir": text, "data_options": options}
    keys["model_options"] = {"width": width, "hidden": 4 * width}
    return LanguageTask(recipe_file.load("novels-cpu", Path(__file__).parents[2] / "nlp/recipes", keys))


@cache
def initial_weights(text: Path, width: int, seed: int, is_pretrained: bool) -> Tensor:
    """Return the weights from which all methods start.

    For its first 100 steps or so, this model only guesses tokens by their frequency. A method that makes few steps
    would end on that plateau, and its loss would say nothing. Pretraining takes all methods beyond it.
    """
    task = language_task(text, width)
    torch.manual_seed(seed)
    model = task.make_model()
    adamw = torch.optim.AdamW(model.parameters(), betas=(BETA_1, PRETRAINING_BETA_2))
    for step in range(PRETRAINING_STEPS if is_pretrained else 0):
        adamw.param_groups[0]["lr"] = PRETRAINING_LR * (step + 1) / PRETRAINING_STEPS
        adamw.zero_grad()
        task.loss(model, next(task.train_batches([torch.randint(task.samples, (PRETRAINING_BATCH,))]))).backward()
        nn.utils.clip_grad_norm_(model.parameters(), CLIP_NORM)
        adamw.step()
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def network(task: LanguageTask, weights: Tensor) -> nn.Module:
    model = task.make_model()
    sizes = [p.numel() for p in model.parameters()]
    for parameter, values in zip(model.parameters(), weights.split(sizes), strict=True):
        parameter.detach().copy_(values.view_as(parameter))
    return model


def learn(run: PlannedRun, index: int, task: LanguageTask, progress: SharedProgress, folder: Path) -> None:
    """Train, and wait until the process is killed.

    Args:
        index: The learner's index, which a replacement inherits.
    """

    def passed() -> float:
        """Return the fraction of the time for training, which leaves room for the final mean."""
        return float((time.monotonic() - progress.start[index]) / (run.seconds - progress.mean_seconds[0]))

    model = network(task, progress.initial)
    warmup = run.settings["warmup"]
    adamw = torch.optim.AdamW(model.parameters(), run.settings["lr"], (BETA_1, run.settings["beta_2"]), fused=True)
    if run.method in OF_TORCHFT:
        method = by_torchft
    elif run.method in BASELINES:
        method = by_ddp
    else:
        method = by_dpsgd
    evaluations = len(EVALUATIONS)  # so that a replacement skips those that were due before it had joined
    if run.is_whole_job:
        progress.wait_for_start(index)
    for step in method(run, TrainingState(index, model, adamw, folder, lambda: run.is_whole_job and passed() >= 1)):
        progress.batches[index] = step.batches
        progress.pids[index] = os.getpid()
        if run.batch_seconds:  # else the time of a step is measured, and the copy would count
            progress.publish(index, model)
        progress.wait_for_start(index)
        if run.method in OF_TORCHFT and not progress.computed[index]:
            _wait_for_replicas(progress)
        _compute_gradients(run, index, task, progress, step)
        for group in step.optimizer.param_groups:
            group["lr"] = run.settings["lr"] * max(0, min(passed() / warmup, (1 - passed()) / (1 - warmup)))
        step.optimizer.step()
        progress.computed[index] += 1
        began = time.monotonic()
        done = evaluations
        evaluations = sum(began >= progress.start[index] + at * run.seconds for at in EVALUATIONS)
        if run.is_whole_job and evaluations > done:
            with step.evaluating():
                progress.mean_seconds[index] = time.monotonic() - began
                time.sleep(EVALUATION_BATCHES * run.batch_seconds)
    progress.publish(index, model)
    progress.end[index] = time.monotonic()
    signal.pause()


def _wait_for_replicas(progress: SharedProgress) -> None:
    """Do for torchft what --min-learners does, or its first replica would train alone and then heal all others."""
    while not progress.pids.all():
        time.sleep(0.01)
    time.sleep(0.3)  # until their heartbeats have reached the lighthouse


def _compute_gradients(run: PlannedRun, index: int, task: LanguageTask, progress: SharedProgress, step: Step) -> None:
    """Run a batch, and sleep for the rest of the time that a GPU would take."""
    began = time.monotonic()
    shares = run.shares()
    seconds = run.batch_seconds * shares[index] / run.speeds[index]
    generator = torch.Generator().manual_seed(hash((run.seed, index, int(progress.computed[index]))))
    chosen = torch.randint(task.samples, (round(run.batch * shares[index]),), generator=generator)
    step.optimizer.zero_grad()
    loss = task.loss(step.module, next(task.train_batches([chosen]))) * shares[index] * len(shares) / sum(shares)
    # The forward pass takes a third of the time. An all-reduce can overlap with all the rest
    time.sleep(max(0, began + seconds / 3 - time.monotonic()))
    progress.late[index] += time.monotonic() - began - seconds / 3
    loss.backward()
    step.average_gradients()
    nn.utils.clip_grad_norm_(step.module.parameters(), CLIP_NORM)
    time.sleep(max(0, began + seconds - time.monotonic()))
