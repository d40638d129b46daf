"""Choose the device for training or inference: a GPU for each rank if a trial succeeds there, or else the CPU.

All ranks take the number of micro-batches that the smallest GPU needs, and the run stores it as `accumulate`. Resuming
on smaller GPUs raises it. In an elastic job, each learner decides for itself.
"""

import gc
import os
import re
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from typing import Literal, cast

import torch

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.job import hardware
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.startup import kernels, memory, trial_step
from horovod_dpsgd.training.task import Task

Device = Literal["cpu", "cuda"]
# In the words of PyTorch, CUDA, cuBLAS and cuDNN. The last is what remains if no convolution gets its workspace
LACK_OF_MEMORY = re.compile("OutOfMemoryError|out of memory|ALLOC(ATION)?_FAILED|unable to find an engine")


def select(
    wanted: str, learners: Learners, trial: Callable[[], str | None], may_share: bool = False
) -> tuple[Device, str | None]:
    """Choose the device for a `--device`, and make this rank's GPU the current one. Collective.

    Args:
        trial: For "auto", returns why the GPUs cannot be used, as `failure_of` does.
        may_share: Whether "auto" lets several ranks use one GPU.

    Returns:
        The device and, if "auto" has found GPUs but cannot use them, the reason.
    """
    if wanted != "auto":
        hardware.use_device(learners, wanted)
        return cast(Device, wanted), None
    if not any(learners.fixed_group.without_timeout().gather(torch.cuda.is_available())):
        return "cpu", None
    obstacle = None if may_share else _lack_of_gpus(learners)
    obstacle = obstacle or trial()
    if obstacle:
        return "cpu", obstacle
    return "cuda", None


def report_idle_gpus(obstacle: str, learners: Learners) -> None:
    if learners.fixed_group.rank == 0:
        say(f"using the CPU, and the GPUs stay idle: {obstacle}")


def failure_of(work: Callable[[], object], learners: Learners) -> str | None:
    """Return why `work` fails on the GPU of any rank: it may be too small, too old or busy. Collective."""

    def attempt() -> str | None:
        try:
            hardware.use_device(learners, "cuda")
            torch.ones(1, device="cuda")  # fails if PyTorch has no kernels for this GPU
            work()
            torch.cuda.synchronize()
        except UserError:  # the CPU would not help
            raise
        except Exception as error:  # a task's own code may raise anything. If the GPU is not the cause, it will again
            reason = str(error).strip().partition("\n")[0]
            return f"a trial on {learners.hosts[learners.rank]} has failed ({type(error).__name__}: {reason})"
        return None

    ranks = learners.fixed_group.without_timeout()
    failure = ranks.all_or_none(attempt, "trying the GPU")
    gc.collect()
    torch.cuda.empty_cache()
    return next(filter(None, ranks.gather(failure)), None)


def choose(
    recipe: Recipe, learners: Learners, make_task: Callable[[Recipe], Task], folder: Path
) -> tuple[Recipe, Task]:
    """Return the recipe with its device and `accumulate`, and its task. Collective.

    The device is `auto` if neither the command line, nor the recipe's file, nor a resumed run has set it. Each learner
    of an elastic job chooses for itself. With `auto`, it raises MachineError if the model fits no device.
    """
    ranks = learners.fixed_group.without_timeout()
    wanted = recipe.device if "device" in recipe.model_fields_set else "auto"
    on_gpu = recipe.model_copy(update={"device": "cuda"})
    gpu_task = cache(partial(make_task, on_gpu))

    def trial() -> str | None:
        budget = memory.Budget.of(on_gpu, gpu_task(), learners)
        if budget:
            lack = next(filter(None, ranks.gather(budget.lack_on_gpu())), None)
            if lack:
                return lack
            if wanted == "auto":
                ranks.all_or_none(budget.check_loading, "checking the memory")
        return _fit_to_gpus(on_gpu, gpu_task(), learners, folder)

    device, obstacle = select(wanted, learners, trial)
    if device == "cpu":
        task = make_task(recipe)
        if wanted == "auto":
            _fall_back_to_cpus(recipe, task, learners, obstacle)
        return recipe, task
    if wanted == "cuda":
        kernels.configure(recipe.fast_kernels)
        failure = trial() if recipe.auto_accumulate else None
        if failure and ranks.rank == 0:  # the run itself may need less than the trial reserves
            say(f"warning: {failure}{_advice(failure, memory.Budget.of(on_gpu, gpu_task(), learners))}")
    return on_gpu, gpu_task()


def _fall_back_to_cpus(recipe: Recipe, task: Task, learners: Learners, gpu_obstacle: str | None) -> None:
    """Say why any GPUs are not used, or raise MachineError if the model does not fit the hosts either. Collective."""
    budget = memory.Budget.of(recipe, task, learners)
    if budget:
        ranks = learners.fixed_group.without_timeout()
        ranks.all_or_none(partial(budget.check_cpus, gpu_obstacle), "checking the memory")
    if gpu_obstacle:
        report_idle_gpus(gpu_obstacle + _advice(gpu_obstacle, budget), learners)


def _advice(failure: str | None, budget: memory.Budget | None) -> str:
    """Return what to append to the reason why the GPUs cannot be used."""
    if budget and failure and LACK_OF_MEMORY.search(failure):
        return f". {budget.advice()}"
    return ""


def _fit_to_gpus(recipe: Recipe, task: Task, learners: Learners, folder: Path) -> str | None:
    """Set the least `accumulate` with which a step fits every rank's GPU, or return why there is none. Collective."""
    ranks = learners.fixed_group.without_timeout()
    kernels.configure(recipe.fast_kernels)
    needed = recipe.accumulate
    turn = memory.loading_turn(recipe, task, learners, folder)

    def try_step() -> None:
        nonlocal needed
        if recipe.shard_model and learners.local_rank > 0:  # each trial loads the whole model, so one speaks for all
            return
        needed = trial_step.least_accumulate(recipe, task, learners.size, ranks.node_of, learners.rank, turn)

    failure = failure_of(try_step, learners)
    if failure:
        if LACK_OF_MEMORY.search(failure) and not recipe.auto_accumulate:
            return f"{failure}. A larger value of accumulate may fit"
        return failure
    accumulate = max(ranks.gather(needed))
    if accumulate > recipe.accumulate:
        recipe.accumulate = accumulate
        if ranks.rank == 0:
            parts = f"{accumulate} micro-batches of {recipe.samples_at_once(learners.size)}"
            say(f"a rank's batch does not fit its GPU, so each step has {parts} (accumulate={accumulate})")
    return None


def describe(device: str) -> str:
    if device == "cuda":
        return f"cuda ({torch.cuda.get_device_name()})"
    return "cpu (the GPUs are not used)" if torch.cuda.is_available() else "cpu"


def _lack_of_gpus(learners: Learners) -> str | None:
    """Return which host has fewer GPUs than ranks, if any. Collective."""
    ranks = learners.fixed_group.without_timeout()
    # A scheduler may show each rank only its own GPU, so count the different ones that the ranks would take
    taken: dict[str, list[str | None]] = {}
    others = range(ranks.local_size, learners.local_size)  # the other elastic learners of this host
    local_ranks = range(learners.local_size) if others else [learners.local_rank]
    for host, gpus in zip(ranks.hosts, ranks.gather([_gpu_of(rank) for rank in local_ranks]), strict=True):
        taken.setdefault(host, []).extend(gpus)
    for host, gpus in taken.items():
        count = len(set(gpus) - {None})
        if count < len(gpus):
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
