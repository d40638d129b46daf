"""Connect a model that FSDP2 shards within each learner (`shard_model`) to the job's ranks and to an algorithm.

Under DPSGD each learner has a mesh of its own, and every rank gossips its shards with its counterparts in the other
learners. Under SSGD one mesh spans all learners, and FSDP2 also all-reduces between them: hybrid sharding.

This module loads much of PyTorch, so only sharded runs import it.

The steps equal those of an unsharded run with `ranks_per_learner=host`, up to rounding. With a numeric `compression`,
the weights take their turns in a different order, so the runs differ slightly.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, cast

import torch
from torch import Tensor, distributed, nn
from torch.distributed.device_mesh import DeviceMesh

from horovod_dpsgd.algorithms.adaptable import Adaptable
from horovod_dpsgd.algorithms.dpsgd import DPSGD
from horovod_dpsgd.algorithms.gradients import Gradients
from horovod_dpsgd.algorithms.ssgd import SSGD
from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.job import process_group
from horovod_dpsgd.job.groups.torch_distributed import can_use_nccl
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.pytorch import process_groups
from horovod_dpsgd.script.state.sharded import Sharded
from horovod_dpsgd.training.config.from_recipe import gathered_dtype, make_optimizer, make_settings, members
from horovod_dpsgd.training.config.recipe import Recipe


def make_mesh(recipe: Recipe, job: Learners) -> DeviceMesh:
    """Return the mesh to shard this rank's model over. Collective. Raises MachineError if ranks share a GPU."""
    device = torch.empty(0, device=recipe.device).device
    if device.type == "cuda" and not can_use_nccl(job.group, device):
        raise MachineError("shard_model needs NCCL, and a GPU for each rank")
    # Under MPI the default group then has no NCCL, which need not be able to connect hosts that only gossip.
    process_group.ensure_default(job, torch.device("cpu"))
    backend = "cpu:gloo,cuda:nccl" if device.type == "cuda" else "gloo"
    timeout = timedelta(seconds=recipe.stall_timeout) or process_groups.TIMEOUT

    def own_group(rows: Tensor) -> distributed.ProcessGroup:
        group, _ = distributed.new_subgroups_by_enumeration(rows.tolist(), timeout, backend)
        return cast(distributed.ProcessGroup, group)

    ranks = torch.tensor(members(recipe, job.node_of))  # a row for each learner
    within = own_group(ranks)
    if recipe.algo != SSGD.name or len(ranks) == 1:
        return DeviceMesh.from_group(within, device.type)
    between = own_group(ranks.T)
    return DeviceMesh.from_group([between, within], device.type, ranks, mesh_dim_names=("replicate", "shard"))


class ShardedLearner(Sharded):
    """A learner of the training loop whose ranks each hold a shard of the model. Creating one is collective.

    Attributes:
        members: The ranks of each learner in the job.
        ranks: This learner's ranks.
        is_rounded: Whether its weights are gathered in 16 bits.
    """

    is_sharded_by_rows = True

    def __init__(self, recipe: Recipe, model: nn.Module, job: Learners) -> None:
        self.members = members(recipe, job.node_of)
        (own_ranks,) = (ranks for ranks in self.members if job.rank in ranks)
        self.ranks = job.among(own_ranks)
        self.rank = self.ranks.rank
        self.size = self.ranks.size
        self.topology_suffix = f" of {self.size} shards each"
        self.is_rounded = gathered_dtype(recipe, job.node_of) is not None
        self._passes = recipe.accumulate
        counterparts = job.counterparts([ranks[self.rank] for ranks in self.members])
        super().__init__(make_optimizer(recipe, model), model, counterparts)

    def clip_gradients(self, parameters: Sequence[Tensor], max_norm: float) -> None:
        """Clip by the norm over all shards, which PyTorch computes if it is given the sharded parameters."""
        super().clip_gradients(list(self.sharded_model.parameters()), max_norm)

    def bytes_sent(self, has_exchanged: bool, between_nodes: bool) -> int:
        """A pass gathers the weights twice and scatters the gradients once. Each is half of an all-reduce."""
        nbytes = self.size * sum(shard.nbytes for shard in self.model.parameters())
        models = 2 if self.is_rounded else 3
        return self._passes * models * self.ranks.ring_all_reduce_bytes(nbytes, between_nodes) // 2


class ByFSDP(Gradients):
    """Leaves SSGD's gradients to hybrid sharding, which averages them during the last backward pass of a step."""

    backend = "fsdp"

    @contextmanager
    def micro_batch(self, is_last: bool) -> Iterator[None]:
        model: Any = cast(Sharded, cast(SSGD, self.algorithm).replica).sharded_model
        model.set_requires_all_reduce(is_last)
        yield

    def average(self, has_own: bool) -> bool:
        return True


def make_algorithm(recipe: Recipe, samples: int, learner: ShardedLearner) -> Adaptable:
    """Return the algorithm, which sees only this rank's shards and its counterparts. Collective."""
    counterparts = learner.counterparts
    settings = make_settings(recipe, samples, counterparts.size, counterparts.node_of)
    if recipe.algo == SSGD.name:
        return SSGD(learner.optimizer, learner.model, counterparts, settings, ByFSDP, learner)
    return DPSGD(learner.optimizer, learner.model, counterparts, settings, learner)
