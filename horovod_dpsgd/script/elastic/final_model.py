"""Write the model at the end of an elastic job whose script may not have, because it saves on a rank 0 that is gone."""

import logging
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from horovod_dpsgd.job.elastic.learners import Leader
from horovod_dpsgd.script.step.participant import Participant
from horovod_dpsgd.system.checkpoint_files import CheckpointError, write_state

log = logging.getLogger(__name__)

REMEDY = "Save under `if optimizer.is_first`, and not on rank 0"


class FinalModel:
    """The model that the leader of a learner can write at its exit, when no mean can be taken any more.

    Attributes:
        has_checkpoints: Whether the script uses `checkpointing()`, whose final checkpoint holds the mean.
    """

    def __init__(self, participant: Participant, leader: Leader, folder: Path) -> None:
        self.has_checkpoints = False
        self._participant = participant
        self._leader = leader
        self._folder = folder
        self._mean: dict[str, Any] | None = None  # of the last `averaged()` block, if no step has followed

    def note_step(self) -> None:
        self._mean = None
        self._leader.has_told_rank = False

    def note_mean(self) -> None:
        """Call it at the end of an `averaged()` block. A first learner at place 0 is rank 0, and needs no copy."""
        self._mean = None
        may_be_needed = self._leader.place != 0 and self._leader.membership.network.status.is_first
        if may_be_needed and not (self._is_saved() or self._participant.replica.is_sharded):
            self._mean = self._copy()

    def write(self, reason: str) -> str | None:
        """Write the model unless the script has, and return why that has failed.

        Args:
            reason: Why the script may not have saved it, for messages.
        """
        if self._is_saved():
            return None
        membership = self._leader.membership
        path = self._folder / f"final-model-{membership.network.status.born}.pt"
        try:
            if self._participant.replica.is_sharded:
                raise CheckpointError("the shards of a model cannot be gathered at the exit")
            state = self._mean or self._copy()
            state.update({name: value.cpu() for name, value in state.items() if isinstance(value, Tensor)})
            write_state(path, state)
        except CheckpointError as error:
            problem = f"{reason}, and the model is not saved in its stead: {error}. {REMEDY}"
            if not membership.lifecycle.writer.is_writing:
                return problem
            log.warning("%s", problem)  # a script that has read `is_first` has most likely saved
            return None
        what = "the learners' mean" if self._mean else "this learner's model"
        host = membership.network.status.host
        log.warning("%s, so the state dict of %s is saved in %s on %s. %s", reason, what, path, host, REMEDY)
        return None

    def _is_saved(self) -> bool:
        """A script that asks for both its rank and `is_first` may use the latter only to log."""
        is_writing = self._leader.membership.lifecycle.writer.is_writing
        return self.has_checkpoints or (is_writing and not self._leader.has_told_rank)

    def _copy(self) -> dict[str, Any]:
        """Return the model's state dict. A frozen base is not copied, since it will not change."""
        algorithm = self._participant.algorithm
        exchanged = {id(p) for p in algorithm.exchanged()}

        def kept(value: Any) -> Any:
            if not isinstance(value, Tensor):
                return value
            is_frozen = isinstance(value, nn.Parameter) and not value.requires_grad and id(value) not in exchanged
            return value.detach() if is_frozen else value.detach().to("cpu", copy=True)

        with self._participant.usage.taking_own():
            state = algorithm.model.state_dict(keep_vars=True)
        state.update({name: kept(value) for name, value in state.items()})
        return state
