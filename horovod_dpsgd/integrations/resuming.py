"""Resume each learner from its own optimizer state, which frameworks do not save: they write only learner 0's."""

from collections.abc import Sequence
from typing import Any

import torch

from horovod_dpsgd import upgrade
from horovod_dpsgd.script.state.state_sync import DECENTRALIZED


def load_own(optimizers: Sequence[torch.optim.Optimizer], states: Sequence[dict[str, Any]]) -> None:
    """Load the states that this learner has saved. The optimizers must have loaded learner 0's before.

    States of a job with another number of learners or another topology are ignored. All learners then resume from
    learner 0's state and the mean of the weights.
    """
    for optimizer, state in zip(optimizers, map(upgrade.optimizer_state, states), strict=True):
        if state[DECENTRALIZED]["saved_by"] == optimizer.state_dict()[DECENTRALIZED]["saved_by"]:
            optimizer.load_state_dict(state)
