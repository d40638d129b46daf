"""When a learner reads the messages of learners without batches. programs/ordinary/joining.py has whole jobs."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from horovod_dpsgd.job.groups.group import Mailbox
from horovod_dpsgd.script.step import uneven_inputs


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=1.0, perf_counter=lambda: clock.now)
    monkeypatch.setattr(uneven_inputs, "time", clock)
    return clock


@pytest.fixture
def mailbox():
    return Mock(Mailbox, **{"arrived.return_value": []})


def joining_with(mailbox, steps):
    return uneven_inputs.UnevenInputs(Mock(**{"group.mailbox.return_value": mailbox}), lambda: list(steps))


def test_steps_read_the_mailbox_only_now_and_then(clock, mailbox):
    joining = joining_with(mailbox, [0])
    for _ in range(20):
        joining.answer_peers(is_waiting=False)
        clock.now += uneven_inputs.READ_EVERY / 4
    assert mailbox.arrived.call_count == 5 and not mailbox.receive.called


def test_a_waiting_learner_notices_a_join_at_once_and_then_announces_every_step(clock, mailbox):
    steps = [4]
    joining = joining_with(mailbox, steps)
    joining.answer_peers(is_waiting=False)
    mailbox.arrived.side_effect = [[(1, (True, [3]))]]
    joining.answer_peers(is_waiting=True)
    steps[0] += 1
    joining.answer_peers(is_waiting=False)
    assert [call.args for call in mailbox.send.call_args_list] == [((False, [4]), 1), ((False, [5]), 1)]
