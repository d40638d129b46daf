"""What a script may have done since the last step: loaded a state, added parameters, or changed the weights."""

from __future__ import annotations

import torch

from horovod_dpsgd.algorithms.decentralized import Decentralized
from horovod_dpsgd.script.participant import Participant


def follow(participant: Participant) -> bool:
    """Bring the exchange up to date with the script. Collective.

    Returns False if this learner got weights from rank 0, so that its gradients are those of other weights.
    """
    participant.refresh()
    has_changed = participant.timing.observe()  # before the weights may be replaced by rank 0's
    keeps_weights = follow_parameters(participant)
    follow_weights(participant, has_changed)
    return keeps_weights


def follow_parameters(participant: Participant) -> bool:
    """Do the part of `follow` that may give this learner other weights."""
    keeps_weights = agree(participant)
    participant.is_stepping = True  # learners without batches hear of it, and take part in what follows
    return take_new_parameters(participant) and keeps_weights


def agree(participant: Participant) -> bool:
    """Before the first step, and after `load_state_dict`: agree with the others on the state to start from.

    All optimizers of the model do it at once, because a learner without batches does not know whose step is next.
    Returns whether this learner has kept its weights.
    """
    if participant.agreement.is_reached:
        return True
    keeps_weights = all([_agree_alone(other) for other in participant.of_model() if not other.agreement.is_reached])
    if not keeps_weights and isinstance(participant.algorithm, Decentralized):
        participant.algorithm.model.zero_grad()  # the other optimizers must not use these gradients either
    return keeps_weights


def _agree_alone(participant: Participant) -> bool:
    # The first call may be in an evaluation under inference mode. Tensors made there cannot be trained
    with torch.inference_mode(False):
        keeps_weights = take_new_parameters(participant)  # a loaded state may concern them, too
        keeps_weights = participant.agreement.reach() and keeps_weights
        if participant.algorithm.masters.of:  # a loaded state may have replaced the copies
            participant.algorithm.take_new_parameters()
    participant.note_new_exchange()
    participant.timing.begin_trial()
    participant.joined_at = participant.algorithm.step
    for other in participant.of_model():
        other.agreement.weights_may_differ = True
    return keeps_weights


def take_new_parameters(participant: Participant) -> bool:
    """Exchange parameters that were added or unfrozen. Returns whether this learner has kept its weights."""
    if not participant.algorithm.has_new_parameters():
        return True
    keeps_weights = participant.algorithm.take_new_parameters()
    participant.note_new_exchange()
    return keeps_weights


def follow_weights(participant: Participant, has_changed: bool | None) -> None:
    """Exchange master copies that the optimizer has made, and see to weights that are not the published ones any more.

    has_changed: the result of `Timing.observe`.

    A single change costs one average. After repeated ones (clipping, masks, decay by hand) the weights are published
    later, with the change in them. Adding each change to the average would be unstable: where a script overwrites a
    weight, the differences between learners are multiplied by T - I in each step, on a ring by up to -4/3.
    """
    algorithm = participant.algorithm
    if algorithm.may_have_made_masters() and algorithm.take_masters():
        participant.note_new_exchange()
    participant.timing.decide(has_changed)
    if algorithm.keep_restored_weights():
        participant.timing.note_change()
