"""`--device auto`: a GPU for each rank if all ranks have one and the run works there, and otherwise the CPU."""

import gc
import os
from collections.abc import Callable
from itertools import islice
from typing import cast

import torch

from horovod_dpsgd.job import hardware
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training.recipe import Recipe
from horovod_dpsgd.training.task import Task, to_device

EXCHANGE_COPIES = 3  # of the trained weights that the exchange and an evaluated mean hold on the GPU, about


def choose(recipe: Recipe, learners: Learners, make_task: Callable[[Recipe], Task]) -> tuple[Recipe, Task]:
    """Return the recipe with its device, and its task. Collective. Each learner of an elastic job chooses for itself.

    The device is `auto` if neither the command line, nor the recipe's file, nor a resumed run has set it.
    """
    ranks = learners.fixed_group.patient()
    if "device" in recipe.model_fields_set or not any(ranks.gather(torch.cuda.is_available())):
        hardware.use_device(learners, recipe.device)
        return recipe, make_task(recipe)
    on_gpu = recipe.model_copy(update={"device": "cuda"})
    obstacle = _lack_of_gpus(learners)
    if not obstacle:
        task = make_task(on_gpu)
        obstacle = next(filter(None, ranks.gather(_failure_of_trial(on_gpu, task, learners))), None)
        if not obstacle:
            return on_gpu, task
    if ranks.rank == 0:
        say(f"training on the CPU, and the GPUs stay idle: {obstacle}")
    return recipe, make_task(recipe)


def describe(device: str) -> str:
    if device == "cuda":
        return f"cuda ({torch.cuda.get_device_name()})"
    return "cpu (the GPUs are not used)" if torch.cuda.is_available() else "cpu"


def _lack_of_gpus(learners: Learners) -> str | None:
    """Return which host has fewer GPUs than ranks, if any. Collective."""
    ranks = learners.fixed_group.patient()
    # A scheduler may show each rank only its own GPU, so count the different ones that the ranks would take
    taken: dict[str, list[str | None]] = {}
    others = range(ranks.local_size, learners.local_size)  # the other elastic learners of this host
    local_ranks = range(learners.local_size) if others else [learners.local_rank]
    for host, gpus in zip(ranks.hosts, ranks.gather([_gpu_of(rank) for rank in local_ranks]), strict=True):
        taken.setdefault(host, []).extend(gpus)
    for host, gpus in taken.items():
        if (count := len(set(gpus) - {None})) < len(gpus):
            advice = " (with --device cuda, ranks share a GPU)" if count else ""
            return f"{host} has {count} GPU(s) for {len(gpus)} rank(s){advice}"
    return None


def _gpu_of(local_rank: int) -> str | None:
    """Identify the GPU that `hardware.use_device` gives to a rank. The MIG instances of one GPU may share its UUID."""
    if not torch.cuda.is_available():
        return None
    index = local_rank % torch.cuda.device_count()
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    uuid = getattr(torch.cuda.get_device_properties(index), "uuid", "")  # new in PyTorch 2.5
    return f"{visible.split(',')[index] if visible else index} {uuid}"


def _failure_of_trial(recipe: Recipe, task: Task, learners: Learners) -> str | None:
    """Return why a step fails on this rank's GPU: it may be too small, too old or busy, or the task is for CPUs."""
    failure = None
    try:
        hardware.use_device(learners, "cuda")
        _try_step(recipe, task, learners.size)
    except Exception as error:  # a task's own code may raise anything. If the GPU is not the cause, it will again
        reason = str(error).strip().partition("\n")[0]
        failure = f"a trial step on {learners.hosts[learners.rank]} has failed ({type(error).__name__}: {reason})"
    gc.collect()
    torch.cuda.empty_cache()
    return failure


def _try_step(recipe: Recipe, task: Task, ranks: int) -> None:
    model = task.make_model().to("cuda")
    network = cast(torch.nn.Module, torch.compile(model)) if recipe.compile else model
    copies = (bool(recipe.momentum) if recipe.optimizer == "sgd" else 2) + (EXCHANGE_COPIES if ranks > 1 else 1)
    _reserved = [p.new_empty(copies * p.numel()) for p in model.parameters() if p.requires_grad]
    for on_host in task.train_batches(iter([torch.arange(recipe.samples_at_once(ranks))])):
        batch = to_device(on_host, "cuda")
        with torch.autocast("cuda", torch.bfloat16, enabled=recipe.amp):
            loss = task.loss(network.train(), batch)
        loss.backward()
    with torch.no_grad():
        for on_host in islice(task.shard_batches("heldout", 0, ranks), 1):
            task.score(model.eval(), to_device(on_host, "cuda"))
    torch.cuda.synchronize()
