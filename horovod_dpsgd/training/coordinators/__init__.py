"""Coordinate the learners of a run: in lockstep, by a shared counter, or as an elastic job."""

from horovod_dpsgd.algorithms import ALGORITHMS
from horovod_dpsgd.job.elastic.learners import ElasticLearners
from horovod_dpsgd.job.signals import Requests
from horovod_dpsgd.training.coordinators.base import Coordinator, Interrupted
from horovod_dpsgd.training.coordinators.elastic import ElasticCoordinator
from horovod_dpsgd.training.coordinators.fixed import CounterCoordinator, LockstepCoordinator
from horovod_dpsgd.training.run_state import RunState
from horovod_dpsgd.training.storage.checkpoints.search import Found

__all__ = ["Coordinator", "Interrupted", "create"]


def create(
    state: RunState, resume_from: Found | None, requests: Requests | None, resume_step: int | None
) -> Coordinator:
    """Return the coordinator for a run. Collective. An elastic job finds its checkpoint and handles signals by itself.

    Args:
        resume_from: The checkpoint of a fixed group. If it has another number of learners, all start from their mean.
        requests: What signals ask of a fixed group.
        resume_step: The step to which an elastic job goes back.
    """
    if isinstance(state.learners, ElasticLearners):
        return ElasticCoordinator(state, state.learners, resume_step)
    if state.recipe.shard_model:
        from horovod_dpsgd.training.coordinators.sharded import ShardedCoordinator  # loads much of PyTorch

        return ShardedCoordinator(state, resume_from, requests or Requests())
    kind = CounterCoordinator if ALGORITHMS[state.recipe.algo].asynchronous else LockstepCoordinator
    return kind(state, resume_from, requests or Requests())
