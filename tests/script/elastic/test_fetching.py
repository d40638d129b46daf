"""What a joining learner makes of its donors' replies, in orders that whole jobs seldom have."""

from unittest.mock import Mock

from horovod_dpsgd.script.elastic.joining import WHOLE, Joining

OWN_STEP = 7


class Donor:
    """A learner that takes a step after each reply. One that `dies` does so after naming the size of its state."""

    def __init__(self, step, dies=False):
        self.step = step
        self.dies = dies
        self.is_lost = False
        self.whole_states_sent = 0

    def fetch(self, part, _most, **_details):
        if self.is_lost:
            return []
        reply = {"summary": {"step": self.step}, "codes": []}
        if part == WHOLE and self.dies:
            self.is_lost = True
            return [reply | {"bytes": 2**20}]
        if part == WHOLE:
            self.whole_states_sent += 1
        reply["state"] = {"step": self.step, "part": part}
        self.step += 1
        return [reply]


def catch_up_with(donor):
    """Returns whether a learner that needs the job's state has kept its weights, and the states that it has loaded."""
    loaded = []
    learner = Mock(**{"algorithm.step": OWN_STEP, "algorithm.topology.local_steps": 1, "state_part.return_value": {}})
    learner.load_part = lambda state, **_: loaded.append(state)
    ranks = Mock(size=1, share=lambda work: work())
    leader = Mock(place=0, ranks=ranks, membership=donor, **{"call.return_value": True})
    return Joining(learner, leader, WHOLE).catch_up(needs_state=True, has_trained_apart=False), loaded


def test_a_learner_that_is_ahead_of_its_donor_waits_and_fetches_the_state_only_once():
    donor = Donor(step=OWN_STEP - 2)
    keeps_weights, loaded = catch_up_with(donor)
    assert not keeps_weights and loaded[0]["part"] == WHOLE
    assert min(state["step"] for state in loaded) >= OWN_STEP
    assert donor.whole_states_sent == 1


def test_a_learner_keeps_its_weights_if_the_donor_is_lost_after_it_has_named_the_size():
    donor = Donor(step=OWN_STEP, dies=True)
    keeps_weights, loaded = catch_up_with(donor)
    assert donor.is_lost and keeps_weights and not loaded
