"""Estimate the memory that a run needs for its weights, and say what to do if the GPUs or the hosts lack it.

The size of a user's own network is not known in advance.
"""

import math
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path

import torch

from horovod_dpsgd import topology
from horovod_dpsgd.algorithms import ALGORITHMS
from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.gossip.codecs import signs
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.system import cgroups, machine
from horovod_dpsgd.system.processes import release_free_memory
from horovod_dpsgd.training.config.from_recipe import members
from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.result import counted
from horovod_dpsgd.training.shardable_task import ModelSize, ShardableTask
from horovod_dpsgd.training.storage import run_folder
from horovod_dpsgd.training.task import Task

USABLE = 0.85  # of a GPU or a host. The rest is left for activations, gathered layers and CUDA itself
LORA = "--set model_options.lora_rank=8 --set model_options.base_dtype=bfloat16"


def loading_turn(recipe: Recipe, task: Task, learners: Learners, folder: Path) -> AbstractContextManager[None]:
    """Return the context in which a rank builds a large model, and then moves or shards it. Collective.

    Only as many ranks of a host are inside at a time as its memory has room for whole models.
    """
    if not isinstance(task, ShardableTask) or (recipe.device == "cpu" and not recipe.shard_model):
        return nullcontext()
    ranks = learners.fixed_group.without_timeout()
    size = task.estimate_model_size()
    at_once = 1
    if size and ranks.local_size == learners.local_size:  # elastic learners of one host cannot agree on a number
        free = min(ranks.gather_on_node(min(machine.free_memory(), cgroups.free_memory())))
        # The file is mapped while it is converted. On CPUs the shards stay in the host's memory too
        loading_bytes = size.nbytes + size.weights * torch.bfloat16.itemsize
        at_once = max(1, int((USABLE * free - size.nbytes) // loading_bytes))
    return _turn(folder, f"model-{ranks.group.host}-{learners.local_rank % at_once}")


@contextmanager
def _turn(folder: Path, lock: str) -> Iterator[None]:
    with run_folder.writing(folder, lock):
        yield
        release_free_memory()


def copies_of_weights(recipe: Recipe, ranks: int, ranks_per_learner: int = 1) -> int:
    """Return how many copies of its trained weights a rank holds, beside the weights and their gradients.

    Args:
        ranks: How many hold the same weights, or the same shards.
        ranks_per_learner: Among how many of those a learner's exchange is divided.
    """
    moments = count_moments(recipe)
    if "topology" not in ALGORITHMS[recipe.algo].takes:
        return moments + 1 + (recipe.noise_std > 0)  # the buckets of the all-reduce; the weights without noise
    has_whole_copies = isinstance(recipe.compression, str) or recipe.topology == topology.Hierarchical.name
    if ranks > 1 and has_whole_copies:
        exchange = 3  # two messages, and the scratch space of mixing and of a mean
    else:
        halves = 1 + count_anchors(recipe, math.ceil(ranks / ranks_per_learner))  # one is the scratch space
        exchange = math.ceil(halves / 2 / ranks_per_learner)
    options = recipe.slow_momentum + 2 * (recipe.outer_lr is not None) + 2 * moments * recipe.mix_moments
    return moments + exchange + options


def count_anchors(recipe: Recipe, learners: int) -> int:
    """Return how many copies of its trained weights in float16 a learner of a fixed group keeps for its codec."""
    if recipe.algo != "dpsgd" or isinstance(recipe.compression, str):
        return 0
    if recipe.topology in (topology.AUTO, topology.Hierarchical.name):
        return 0
    graph = topology.create(recipe.topology, learners)
    return signs.count_anchors(graph) if signs.suits(graph) else 0


def count_moments(recipe: Recipe) -> int:
    return int(recipe.momentum > 0) if recipe.optimizer == "sgd" else 2


def count_shards(recipe: Recipe, node_of: Sequence[int]) -> int:
    """Return among how many ranks a model is divided."""
    return len(members(recipe, node_of)[0]) if recipe.shard_model else 1


def _host_memory(learners: Learners) -> float:
    """Return an upper bound on the bytes that all of this host's ranks can get. A refusal must be certain."""
    if learners.local_size > learners.fixed_group.local_size:
        # The host's other elastic learners may be training already, and then their share is no longer free
        return machine.total_memory() + machine.free_swap()
    return min(machine.free_memory() + machine.free_swap(), cgroups.free_memory())


class Budget:
    """Compares the size of a run's model with this rank's GPU and host. Create it before any rank builds the model."""

    def __init__(self, recipe: Recipe, size: ModelSize, learners: Learners) -> None:
        self._recipe = recipe
        self._size = size
        self._learners = learners
        self._shards = count_shards(recipe, learners.node_of)
        self._host = learners.hosts[learners.rank]
        self._host_bytes = _host_memory(learners)
        self._gpu_bytes = 0
        if torch.cuda.is_available():
            index = learners.local_rank % torch.cuda.device_count()
            self._gpu_bytes = torch.cuda.get_device_properties(index).total_memory

    @classmethod
    def of(cls, recipe: Recipe, task: Task, learners: Learners) -> Budget | None:
        """Return the run's budget, or None if its task cannot tell the size of the model in advance."""
        size = task.estimate_model_size() if isinstance(task, ShardableTask) else None
        return cls(recipe, size, learners) if size else None

    def _rank_bytes(self, copies: int) -> int:
        """Return what a rank needs for weights, gradients and further `copies` of the trained weights."""
        return (self._size.nbytes + (1 + copies) * self._size.trained_bytes) // self._shards

    def lack_on_gpu(self) -> str | None:
        """Return why the run certainly does not fit this rank's GPU, which saves loading the model for a trial."""
        least = self._rank_bytes(count_moments(self._recipe))
        if least <= self._gpu_bytes:
            return None
        sizes = f"each has {_gb(self._gpu_bytes)}, and a rank needs over {_gb(least)}"
        return f"the GPUs of {self._host} would run out of memory, since {sizes}"

    def check_loading(self) -> None:
        """Raise MachineError if this host cannot hold the trained weights once, as a rank does to build the model."""
        if self._size.trained_bytes > self._host_bytes:
            raise self._refusal(f"building it takes {_gb(self._size.nbytes)} of host memory")

    def check_cpus(self, gpu_obstacle: str | None) -> None:
        """Raise MachineError if the ranks of this host cannot train in its memory.

        Args:
            gpu_obstacle: Why the run cannot use the GPUs. None if there are none: the user then expects the CPUs, so
                only what is certain counts. Ranks may share a frozen base, for one, by mapping the same file.
        """
        ranks = self._learners.local_size
        if gpu_obstacle:
            needed = ranks * self._rank_bytes(copies_of_weights(self._recipe, self._learners.size))
            opening = f"{gpu_obstacle}. On the CPUs"
        else:
            needed = ranks * (2 + count_moments(self._recipe)) * self._size.trained_bytes // self._shards
            opening = "on the CPUs"
        if needed > self._host_bytes:
            raise self._refusal(f"{opening}, {counted(ranks, 'rank')} would need {_gb(needed)}")

    def _refusal(self, need: str) -> MachineError:
        return MachineError(
            f"a model of {self._size.weights:,} weights does not fit: {need}, but {self._host} has at most "
            f"{_gb(self._host_bytes)} free. {self.advice()} (--device cpu or --device cuda skips this check)"
        )

    def advice(self) -> str:
        """Return a sentence with the options that would fit, and what a rank would need with each."""
        available = USABLE * (self._gpu_bytes or self._host_bytes / self._learners.local_size)
        fitting = [f"{option} ({_gb(need)} per rank)" for option, need in self._options().items() if need <= available]
        if not fitting:
            return "Use a smaller model, or more memory"
        advice = f"This would fit: {', or '.join(fitting)}"
        if self._size.trained_bytes > self._host_bytes:
            advice += f". To train all weights, a host also needs {_gb(self._size.nbytes)} to load them"
        return advice

    def _options(self) -> dict[str, int]:
        """Return the options that would save memory, with the bytes that a rank would then need."""
        recipe = self._recipe
        size = self._size
        options = {}
        ranks = self._learners.fixed_group
        if size.trained_bytes and ranks is self._learners:  # an elastic job cannot shard
            copies = copies_of_weights(recipe, ranks=1)  # as with the compression that `topology: auto` chooses
            learner_bytes = self._rank_bytes(copies) * self._shards
            if not recipe.shard_model and ranks.local_size > 1:
                options["--set shard_model=true"] = learner_bytes // ranks.local_size
            elif self._shards < ranks.size:
                options[f"--set shard_model=true --set ranks_per_learner={ranks.size}"] = learner_bytes // ranks.size
        base_bytes = size.weights * torch.bfloat16.itemsize
        if recipe.model_options.get("pretrained") and base_bytes < size.nbytes:
            unsharded = " --set shard_model=false" if recipe.shard_model else ""
            options[LORA + unsharded] = base_bytes
        return options


def _gb(nbytes: float) -> str:
    return f"{nbytes / 1e9:,.1f} GB"
