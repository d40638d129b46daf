"""Hide from the algorithms how many ranks hold a learner's model, and how they divide it.

Every rank runs the ordinary optimizer, and exchanges its own part of the weights with its *counterparts*: the ranks
that have the same part in other learners. That is so in fixed groups and in elastic jobs alike.

| class | the ranks of a learner | a rank's part |
|---|---|---|
| `Replica` | one | all weights |
| `multi_rank.Replicated` | have equal weights, as under DDP | one of k rows, which it then gives to the others |
| `script.state.sharded.Sharded` | have different shards, as under FSDP2 | its shards |

An elastic learner of several ranks also needs a process for its store, 4 MB of shared memory per rank, and without
sharding one more NCCL communicator.
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.parameters import FlatParameters
from horovod_dpsgd.pytorch import ddp

State = dict[str, Any]


class Replica:
    """A learner of one rank, and the base class of the others. Their methods are collective among a learner's ranks.

    Attributes:
        optimizer: The optimizer to give to the algorithm.
        model: The model to give to the algorithm.
        learners: The learners to give to the algorithm.
        script_optimizer: The optimizer that the script has wrapped.
        counterparts: The ranks with which this one exchanges its part.
        rank: This rank's index among the learner's ranks that exchange together.
        size: The number of those ranks.
        is_sharded_by_rows: Whether each shard is known to be consecutive rows. A script may cut tensors in any way.
        state_key: The entry of a state dict for the state of this rank's exchange, if that fits no other rank.
        topology_suffix: What results and saved states add to the name of the topology.
    """

    rank = 0
    size = 1
    is_sharded = False
    is_sharded_by_rows = False
    state_key: str | None = None
    topology_suffix = ""

    def __init__(self, optimizer: torch.optim.Optimizer, model: nn.Module, learners: Learners) -> None:
        self.optimizer = optimizer
        self.script_optimizer = optimizer
        self.model = model
        self.learners = learners
        self.counterparts = learners

    # The weights

    def own_part(self, parameters: FlatParameters, is_spread: bool = False) -> tuple[FlatParameters, list[Tensor]]:
        """Return what this rank exchanges, and for each of these tensors the parameter that it is a part of.

        Args:
            is_spread: Whether each rank's part must be spread over the whole model, as shards are.
        """
        return parameters, parameters.parameters

    def refresh(self) -> None:
        """Bring `model` up to date with the script's model. Not collective."""

    def read(self) -> None:
        """Bring the own part up to date with `model`. Not collective."""

    def write_back(self) -> None:
        """Give the model what the exchanges have made of the parts."""

    def bytes_sent(self, has_exchanged: bool, between_nodes: bool) -> int:
        """Return what this rank sends to its learner's other ranks in a step, beside what the script sends."""
        return 0

    # The gradients and the update

    def take_ddp(self, models: Sequence[DistributedDataParallel]) -> None:
        """Let the script's DistributedDataParallel average gradients only within the learner."""
        ddp.stop_synchronizing(models)

    def no_sync(self) -> AbstractContextManager[None]:
        """Backward passes inside the block only accumulate gradients, and one rank may run them alone."""
        return nullcontext()

    def set_passes_per_step(self, passes: int) -> None:
        """Average gradients as Horovod does with this `backward_passes_per_step`. Not collective."""

    def note_gradients_read(self) -> bool:
        """Note that the script has acted on the gradients before its step, as GradScaler does. Not collective.

        Returns whether it has seen only this rank's gradients, because the learner's mean was still to come.
        """
        return False

    def synchronize(self) -> None:
        """Average the gradients now, unless the last backward pass has done it."""

    def last_backward(self) -> AbstractContextManager[None]:
        """Return the context of a step's last `backward()` in the training loop, which may average the gradients."""
        return nullcontext()

    def closure(self, closure: Callable[[], Any]) -> Callable[[], Any]:
        """Return a closure that gives the same loss on all ranks."""
        return closure

    def begin_step(self) -> None:
        """Called first in the script's `step()`."""

    def agree_on_update(self, update: bool) -> bool:
        """Return whether the learner applies this step's update.

        Args:
            update: Whether this rank could apply it.
        """
        return update

    def clip_gradients(self, parameters: Sequence[Tensor], max_norm: float) -> None:
        """Scale the learner's gradient down to this 2-norm. `parameters` are those that the algorithm trains."""
        torch.nn.utils.clip_grad_norm_(parameters, max_norm)

    def after_update(self, rescaler: Any) -> None:
        """Called in every step, also if it has left out the update."""

    def close(self) -> None:
        """Called when the script's optimizer is closed. Not collective."""

    # States

    def placement(self) -> State:
        """Return the entries of a saved state that say which learner this rank belongs to. Not collective."""
        return {}

    def check_placement(self, state: State) -> None:
        """Raise ModelError if the ranks of a learner have loaded the states of different learners."""

    def whole_state(self, state: State) -> State:
        """Return the optimizer's state in a form that fits any number of ranks, once its shards are gathered."""
        return state

    def own_state(self, state: State) -> State:
        """Undo `whole_state`, and the gathering. Not collective."""
        return state
