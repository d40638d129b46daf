"""Try a training step and an evaluation on one rank's GPU, without communication, to find out whether the run fits."""

import gc
import re
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from itertools import islice
from typing import cast

import torch
from torch import Tensor, nn

from horovod_dpsgd.pytorch.batches import Batch, collected, count_samples, to_device
from horovod_dpsgd.training.config import topology_choice
from horovod_dpsgd.training.config.from_recipe import autocast, members
from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.evaluation import scored_batches
from horovod_dpsgd.training.micro_batches import MicroBatches
from horovod_dpsgd.training.startup import batch_norm, memory, seeded, shard_stand_in
from horovod_dpsgd.training.startup.task_checks import is_built_in
from horovod_dpsgd.training.task import Task

MARGIN = 0.1  # of the memory that a pass needs for a moment, for fragmentation and longer samples
NCCL_BYTES = 500 * 10**6  # for a communicator, which a run of several ranks may create after the trial
# Any printed tensor, and a convolution whose input is on the GPU but has another dtype
NAMES_GPU_IN_PASSING = re.compile(r"device='cuda|input type \(\S*cuda\S* and weight type \(\S*cuda")


def least_accumulate(
    recipe: Recipe,
    task: Task,
    ranks: int,
    node_of: Sequence[int] = (),
    rank: int = 0,
    turn: AbstractContextManager[None] | None = None,
) -> int:
    """Return the least `accumulate` that the recipe allows and that fits. If there is none, raise what PyTorch does.

    Args:
        node_of: The host of each rank of the fixed group.
        turn: The context in which the whole model may be in host memory.
    """
    with turn or nullcontext():
        model = seeded.make_model(recipe, task.make_model)
        _reserved = _move_to_gpu(model, recipe, ranks, node_of)
    if recipe.freeze_batch_norm:
        batch_norm.freeze(model)
    network = cast(nn.Module, torch.compile(model)) if recipe.compile else model
    samples = recipe.batch_size // ranks
    batch = collected(task.largest_batch(samples))
    if not is_built_in(task):
        _score_training_batch(model, task, batch)
    elif recipe.shard_model:
        _score_batch(model, task, shards=1, shard=0)  # the place of the gradients is reserved already
    elif recipe.eval_own:
        evaluate(model, task, shards=1)
    else:
        evaluate(model, task, shards=ranks, shard=rank)
    most = samples if recipe.auto_accumulate else recipe.accumulate
    nccl_bytes = NCCL_BYTES if ranks > 1 else 0
    for accumulate in (parts for parts in range(recipe.accumulate, most) if samples % parts == 0):
        # cuDNN and cuBLAS report a lack of memory as a plain RuntimeError. One with another cause recurs below
        with suppress(RuntimeError):
            _step(network, task, batch, accumulate, recipe, MARGIN, nccl_bytes)
            return accumulate
        gc.collect()
        torch.cuda.empty_cache()
    _step(network, task, batch, most, recipe, margin=0)  # a tight fit is better than the CPU
    return most


def _move_to_gpu(model: nn.Module, recipe: Recipe, ranks: int, node_of: Sequence[int]) -> list[Tensor]:
    """Move the model, and return tensors that take the place of the optimizer's and the algorithm's memory."""
    settled = recipe.model_copy()
    topology_choice.settle(settled, model, node_of)
    if recipe.shard_model:
        shards = memory.count_shards(settled, node_of)
        return shard_stand_in.convert(model, shards, memory.copies_of_weights(settled, ranks // shards))
    model.to("cuda")
    ranks_per_learner = len(members(settled, node_of)[0]) if node_of else 1
    copies = memory.copies_of_weights(settled, ranks, ranks_per_learner)
    return [p.new_empty(copies * p.numel()) for p in model.parameters() if p.requires_grad]


def evaluate(model: nn.Module, task: Task, shards: int, shard: int = 0) -> None:
    """Score a batch. While a run scores the mean, the learner's own weights take the place of the gradients."""
    _own_weights = [torch.empty_like(p) for p in model.parameters() if p.requires_grad]
    _score_batch(model, task, shards, shard)


@torch.no_grad()
def _score_batch(model: nn.Module, task: Task, shards: int, shard: int) -> None:
    for batch in scored_batches(task, islice(task.shard_batches("heldout", shard, shards), 1), "cuda"):
        task.score(model.eval(), batch)


@torch.no_grad()
def _score_training_batch(model: nn.Module, task: Task, batch: Batch) -> None:
    """Find out whether a user's `score` works on a GPU. Reading a held-out batch could leave a cache half filled."""
    try:
        for part in islice(scored_batches(task, [batch], "cuda"), 1):
            task.score(model.eval(), part)
    except Exception as error:
        # Held-out batches may have other fields and sizes, so only a complaint about the device counts
        message = NAMES_GPU_IN_PASSING.sub("", str(error).lower())
        if "cuda" in message and not isinstance(error, torch.cuda.OutOfMemoryError):
            raise


def _step(
    network: nn.Module, task: Task, batch: Batch, accumulate: int, recipe: Recipe, margin: float, spare_bytes: int = 0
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
                with autocast(recipe):
                    loss = task.loss(network, part)
                loss.backward()

    passes()
    if margin:
        torch.cuda.reset_peak_memory_stats()
        passes()
        transient = torch.cuda.max_memory_allocated() - torch.cuda.memory_allocated()
        _reserved = torch.empty(int(margin * transient) + spare_bytes, dtype=torch.uint8, device="cuda")
        passes()
