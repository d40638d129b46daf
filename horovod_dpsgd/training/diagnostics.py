"""Measure the paper's diagnostics at the current step of a training run."""

from collections.abc import Callable, Iterator

import torch
from torch import Tensor

from horovod_dpsgd.algorithms import Algorithm
from horovod_dpsgd.algorithms.averaging import restored
from horovod_dpsgd.diagnostics import dynamics, intervals
from horovod_dpsgd.diagnostics.derivatives import same_draws
from horovod_dpsgd.job.seeds import generator
from horovod_dpsgd.pytorch.batches import Batch, collected, count_samples, to_device
from horovod_dpsgd.training.config.from_recipe import members
from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.task import Task


def measure(
    algorithm: Algorithm,
    recipe: Recipe,
    task: Task,
    loss: Callable[[Batch], Tensor],
    step: int,
    micro_batches: list[Batch],
    lr: float,
) -> dict[str, float]:
    """Measure the effective learning rate, noise and variances of `step`, which has these micro-batches. Collective.

    Model, buffers and random numbers are afterwards as they were.
    """
    samples = recipe.diagnostics_samples
    hessian = recipe.diagnostics_hessian
    if samples is not None and samples >= task.samples:
        samples = None  # all
    # Data loaders draw a random number when they start
    with restored(algorithm.model.buffers()), same_draws(algorithm.parameters):
        share = _share(algorithm, recipe, task, step, samples)
        batches = list(share) if hessian else share  # the Hessian needs several passes
        measured = dynamics.measure(algorithm, loss, micro_batches, batches, lr, samples is not None, hessian)
    # These are n^-2 times a sum over n learners, but `dynamics` counts each rank as a learner
    ranks_per_learner = len(members(recipe, algorithm.learners.node_of)[0])
    for name in measured:
        if name.startswith(("weight_variance", "noise_2_hessian")):
            measured[name] *= ranks_per_learner
    return measured


def _share(algorithm: Algorithm, recipe: Recipe, task: Task, step: int, samples: int | None) -> Iterator[Batch]:
    """This learner's share of the training set, or of `samples` random samples of it.

    Samples are augmented as in training, so g is the gradient of the training loss. Batches are at most as large.
    They are not cut by `Task.micro_batches`, which may sort them: the confidence intervals need random groups.
    """
    learners = algorithm.learners
    order = torch.arange(task.samples)
    least = 1
    if samples is not None:
        order = torch.randperm(task.samples, generator=generator("diagnostics", recipe.seed, step))[:samples]
        least = intervals.groups_per_learner(learners.size)
    share = order[learners.rank :: learners.size]
    batches = max(least, -(-len(share) // recipe.samples_at_once(learners.size)))
    of_task = task.train_batches(iter(share.tensor_split(batches)))
    for batch in filter(count_samples, map(collected, of_task)):
        yield to_device(batch, recipe.device)
