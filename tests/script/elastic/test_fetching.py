"""What a joining learner makes of its donors' replies, in orders that whole jobs seldom have."""

from unittest.mock import Mock

import pytest

from horovod_dpsgd.script.elastic.joining import PROGRESS, WHOLE, Joining


@pytest.fixture
def joining():
    learner = Mock(**{"algorithm.step": 7, "algorithm.topology.local_steps": 1, "state_part.return_value": {}})
    return Joining(learner, Mock(**{"place": 0, "call.return_value": True}), WHOLE)


def test_a_learner_that_is_ahead_of_its_donor_fetches_the_state_only_at_its_own_step(joining):
    joining._fetch = Mock(side_effect=[{"step": step} for step in (5, 6, 7, 7, 7)])
    assert not joining.catch_up(needs_state=True, has_trained_apart=False)
    assert [call.args[0] for call in joining._fetch.call_args_list] == [PROGRESS, PROGRESS, PROGRESS, WHOLE, PROGRESS]


def test_a_donor_that_is_lost_after_it_has_named_the_size_gives_no_state(joining):
    joining._ask = Mock(side_effect=[{"bytes": 2**20, "summary": {"step": 7}}, None])
    assert joining._fetch(WHOLE) is None and joining._ask.call_count == 2
