"""A learner's part in the training run: where the run stands, and what happens around each step.

`Run` is that of a fixed group. `elastic_run.ElasticRun` adds what it takes to join a job that is running.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any

from horovod_dpsgd.script import mean
from horovod_dpsgd.script.participant import Participant
from horovod_dpsgd.script.state_sync import DECENTRALIZED


class Run:
    """registered: the objects given to `register_state`."""

    def __init__(self, participant: Participant) -> None:
        self.participant, self.algorithm = participant, participant.algorithm
        self.registered: list[Any] = []
        participant.attach(self)

    @property
    def step(self) -> int:
        return self.participant.agreement.step

    @property
    def is_first(self) -> bool:
        return self.participant.job.rank == 0

    def register(self, thing: Any) -> None:
        if not (hasattr(thing, "state_dict") and hasattr(thing, "load_state_dict")):
            raise TypeError(
                f"register_state() needs state_dict() and load_state_dict(): {type(thing).__name__} lacks them"
            )
        self.registered.append(thing)

    def averaged(self, *others: mean.Weights) -> AbstractContextManager[None]:
        return mean.averaged(self.participant, others)

    def optimizer_state(self) -> dict[str, Any]:
        self.participant.usage.note_checkpoint()
        state = self.participant.agreement.state_dict()
        state[DECENTRALIZED]["changes"] = self.participant.timing.state()
        return state

    def load_optimizer(self, state: dict[str, Any]) -> None:
        self.participant.refresh()
        self.participant.agreement.load_state_dict(state)
        if "changes" in (own := state.get(DECENTRALIZED, {})):
            self.participant.timing.load_state(own["changes"])

    def require_fixed_group(self, what: str, instead: str) -> None:
        """Raise MachineError in an elastic job."""

    def prepare_step(self) -> bool:
        """Get the state that this step starts from. Returns False if that has replaced this learner's weights."""
        return self.participant.agree()

    def begin_step(self) -> None:
        """Called before the weights are mixed. The script has then stepped its schedulers as often as the optimizer."""

    def end_step(self) -> None:
        """Called after the update."""
