"""Try a training step and an evaluation on one rank's GPU, without communication, to find out whether the run fits."""

import gc
from collections.abc import Sequence
from contextlib import suppress
from itertools import islice
from typing import cast

import torch
from torch import nn

from horovod_dpsgd.algorithms import ALGORITHMS
from horovod_dpsgd.pytorch.batches import Batch, collected, count_samples, to_device
from horovod_dpsgd.topology import Hierarchical
from horovod_dpsgd.training.config import topology_choice
from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.evaluation import scored_batches
from horovod_dpsgd.training.micro_batches import MicroBatches
from horovod_dpsgd.training.startup import batch_norm, seeded
from horovod_dpsgd.training.task import Task

MARGIN = 0.1  # of the memory that a pass needs for a moment, for fragmentation and longer samples
NCCL_BYTES = 500 * 10**6  # for a communicator, which a run of several ranks may create after the trial


def least_accumulate(recipe: Recipe, task: Task, ranks: int, node_of: Sequence[int] = (), rank: int = 0) -> int:
    """Return the least `accumulate` that the recipe allows and that fits. If there is none, raise what PyTorch does.

    Args:
        node_of: The host of each rank, if the run has yet to choose its topology.
    """
    model = seeded.make_model(recipe, task.make_model).to("cuda")
    if recipe.freeze_batch_norm:
        batch_norm.freeze(model)
    network = cast(nn.Module, torch.compile(model)) if recipe.compile else model
    settled = recipe.model_copy()
    topology_choice.settle(settled, model, node_of)
    copies = _copies_of_weights(settled, ranks)
    samples = recipe.batch_size // ranks
    _reserved = [p.new_empty(copies * p.numel()) for p in model.parameters() if p.requires_grad]
    batch = collected(task.largest_batch(samples))
    if recipe.eval_own:
        evaluate(model, task, shards=1)
    else:
        evaluate(model, task, shards=ranks, shard=rank)  # a task may keep the first shard that it is asked for
    most = samples if recipe.auto_accumulate else recipe.accumulate
    nccl_bytes = NCCL_BYTES if ranks > 1 else 0
    for accumulate in (parts for parts in range(recipe.accumulate, most) if samples % parts == 0):
        # cuDNN and cuBLAS report a lack of memory as a plain RuntimeError. One with another cause recurs below
        with suppress(RuntimeError):
            _step(network, task, batch, accumulate, recipe.amp, MARGIN, nccl_bytes)
            return accumulate
        gc.collect()
        torch.cuda.empty_cache()
    _step(network, task, batch, most, recipe.amp, margin=0)  # a tight fit is better than the CPU
    return most


def _copies_of_weights(recipe: Recipe, ranks: int) -> int:
    """Return how many copies of the trained weights a run holds, beside the weights and their gradients."""
    moments = int(recipe.momentum > 0) if recipe.optimizer == "sgd" else 2
    if "topology" not in ALGORITHMS[recipe.algo].takes:
        return moments + 1 + (recipe.noise_std > 0)  # the buckets of the all-reduce; the weights without noise
    # Two messages, and the scratch space of mixing and of a mean
    has_whole_copies = isinstance(recipe.compression, str) or recipe.topology == Hierarchical.name
    exchange = 3 if ranks > 1 and has_whole_copies else 1
    options = recipe.slow_momentum + 2 * (recipe.outer_lr is not None) + 2 * moments * recipe.mix_moments
    return moments + exchange + options


@torch.no_grad()
def evaluate(model: nn.Module, task: Task, shards: int, shard: int = 0) -> None:
    """Score a batch. While a run scores the mean, the learner's own weights take the place of the gradients."""
    _own_weights = [torch.empty_like(p) for p in model.parameters() if p.requires_grad]
    for batch in scored_batches(task, islice(task.shard_batches("heldout", shard, shards), 1), "cuda"):
        task.score(model.eval(), batch)


def _step(
    network: nn.Module, task: Task, batch: Batch, accumulate: int, amp: bool, margin: float, spare_bytes: int = 0
) -> None:
    """Run a step once to let cuDNN choose its kernels, once to measure its memory, and once with the margin."""
    if not count_samples(batch):
        return  # the task has left out these samples, so there is nothing to try
    cutter = MicroBatches(task)
    cuts = [cutter.cut(batch, accumulate)]
    if accumulate == 1 and cutter.is_overridden:
        cuts.append(cutter.cut(batch, 2))  # the task may cut other batches, even if it leaves this one whole
    steps = [[to_device(part, "cuda") for part in cut] for cut in cuts]

    def passes() -> None:
        for micro_batches in steps:
            network.train().zero_grad()
            for part in micro_batches[:2]:  # the second one runs beside the gradients of the first
                with torch.autocast("cuda", torch.bfloat16, enabled=amp):
                    loss = task.loss(network, part)
                loss.backward()

    passes()
    if margin:
        torch.cuda.reset_peak_memory_stats()
        passes()
        transient = torch.cuda.max_memory_allocated() - torch.cuda.memory_allocated()
        _reserved = torch.empty(int(margin * transient) + spare_bytes, dtype=torch.uint8, device="cuda")
        passes()
