"""What a learner does in `join()`, when it has no batches left and others have some."""

from __future__ import annotations

from horovod_dpsgd.algorithms.adaptable import Adaptable
from horovod_dpsgd.algorithms.ssgd import SSGD
from horovod_dpsgd.script import changes
from horovod_dpsgd.script.agreement import broadcast_state
from horovod_dpsgd.script.participant import Participant


def join(participant: Participant) -> None:
    """Take the others' steps, with all optimizers of the model, until no learner has batches left. Collective."""
    participant.refresh()
    participant.make_up_for_skips()
    changes.agree(participant)
    algorithm, together = participant.algorithm, participant.of_model()
    if isinstance(algorithm, SSGD) and algorithm.gradients.uneven:
        algorithm.gradients.uneven.__exit__(None, None, None)  # DDP gives all the weights of the last to join
        for other in together:
            _catch_up(other.algorithm)
        return
    for most in participant.joining.join():
        _average_only(_next_of(dict(zip(together, most, strict=True))), together)
    for other in together:
        other.joined_at = other.algorithm.step


def _next_of(most: dict[Participant, int]) -> Participant:
    """Return the optimizer that is furthest behind, relative to its steps: one may take five for each of another."""

    def progress(participant: Participant) -> tuple[float, int]:
        taken = participant.algorithm.step - participant.joined_at
        return (taken + 1) / (most[participant] - participant.joined_at), taken

    return min((other for other, steps in most.items() if other.algorithm.step < steps), key=progress)


def _average_only(participant: Participant, together: list[Participant]) -> None:
    if participant.algorithm.step == participant.joined_at:  # it had no batches: the others do this in step()
        changes.take_new_parameters(participant)
    changes.follow_weights(participant, participant.timing.observe())
    for other in together:  # another learner may wait for them in another order
        if other.agreement.is_reached and not other.shares_parameters:
            other.publish()
    participant.average_only()


def _catch_up(algorithm: Adaptable) -> None:
    """Take the step and the optimizer's state of a learner that had the most batches. Collective."""
    steps = algorithm.learners.gather(algorithm.step)
    if min(steps) < max(steps):
        broadcast_state(algorithm, steps.index(max(steps)), with_rates=False)
        algorithm.go_on(max(steps))
