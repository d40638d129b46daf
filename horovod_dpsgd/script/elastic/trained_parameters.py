"""Tell a new learner which parameters the job trains.

It has missed the epochs in which its script freezes or unfreezes any.
"""

from itertools import compress

import torch
from torch import Tensor

from horovod_dpsgd.script.step.participant import Participant


def describe(participant: Participant) -> dict[str, Tensor]:
    """Return masks over the script's parameters. Those that were once trained are still exchanged."""
    exchanged = set(participant.algorithm.exchanged())
    return {
        "requires_grad": torch.tensor([p.requires_grad for p in _parameters(participant)], device="cpu"),
        "is_exchanged": torch.tensor([p in exchanged for p in participant.algorithm.held_parameters()], device="cpu"),
    }


def adopt(participant: Participant, job: dict[str, Tensor], may_freeze: bool) -> None:
    """Train and exchange the parameters that another learner has described. Collective among this learner's ranks.

    Args:
        may_freeze: Whether this learner is inside `step()`, like the other. A script may freeze parameters just for
            that.
    """
    parameters = _parameters(participant)
    pairs = zip(parameters, job["requires_grad"].tolist(), strict=True)
    wanted = {p: is_trained or (p.requires_grad and not may_freeze) for p, is_trained in pairs}
    for p in parameters:
        if p.requires_grad and not wanted[p]:
            p.grad = None
    for p in compress(parameters, job["is_exchanged"].tolist()):
        p.requires_grad_(True)
    participant.replica.refresh()
    participant.take_new_parameters()
    for p, is_trained in wanted.items():
        p.requires_grad_(is_trained)
    participant.replica.refresh()


def _parameters(participant: Participant) -> list[Tensor]:
    """Return the optimizer's parameters, and then the model's. All that require gradients are part of a mean."""
    held = [p for group in participant.replica.script_optimizer.param_groups for p in group["params"]]
    return [*held, *participant.usage.outermost.parameters()]
