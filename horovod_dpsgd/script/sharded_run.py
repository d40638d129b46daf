"""The run of a sharded model in a fixed group. Its checkpoints hold whole tensors, as those of an elastic job do."""

from __future__ import annotations

from typing import Any

from torch import nn

from horovod_dpsgd.algorithms.base import copy_state
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.pytorch.state import own_names
from horovod_dpsgd.script.participant import Participant
from horovod_dpsgd.script.run import Run
from horovod_dpsgd.script.state_sync import DECENTRALIZED
from horovod_dpsgd.script.whole_copy import gathered, sharded_like, sharded_state

# The rest of an optimizer's own state is laid out by shards: an outer momentum, and the scales of compression
PORTABLE = ("step", "saved_by", "progress", "rescaling")


class ShardedRun(Run):
    """job: all ranks of all replicas. model: the script's."""

    def __init__(self, participant: Participant, job: Learners, model: nn.Module) -> None:
        super().__init__(participant)
        self.everyone, self._model = job, model
        self.progress.count_ranks(job.size)
        self._gathered: list[dict[str, Any]] = []

    def registered_states(self) -> dict[str, list[Any]]:
        """Collective."""
        return dict(gathered(super().registered_states(), keep=self.is_first))

    def prepare_checkpoint(self) -> None:
        state, keep = super().checkpoint(), self.is_first
        own = {key: value for key, value in state["optimizer"][DECENTRALIZED].items() if key in PORTABLE}
        own["model"] = gathered(self._model.state_dict(), keep)
        state["optimizer"] |= {"state": gathered(self.script_optimizer.state_dict()["state"], keep), DECENTRALIZED: own}
        self._gathered = [copy_state(state)] if keep else []

    def checkpoint(self) -> dict[str, Any]:
        return self._gathered.pop()

    def load_checkpoint(self, state: dict[str, Any]) -> None:
        saved, optimizer = state["optimizer"][DECENTRALIZED], sharded_state(state["optimizer"], self.script_optimizer)
        self._model.load_state_dict(_sharded_for(self._model, saved["model"]), strict=not saved.get("left_out"))
        self.participant.refresh()
        own = {key: saved[key] for key in PORTABLE if key in saved} | {"model": self.algorithm.model.state_dict()}
        super().load_checkpoint(state | {"optimizer": optimizer | {DECENTRALIZED: own}})

    def _load(self, thing: Any, state: Any, on_gpu: list[Any]) -> None:
        super()._load(thing, _sharded_for(thing, state) if isinstance(thing, nn.Module) else state, on_gpu)


def _sharded_for(module: nn.Module, state: dict[str, Any]) -> dict[str, Any]:
    own = module.state_dict()
    return {name: sharded_like(own.get(name), state[saved]) for saved, name in own_names(state, own).items()}
