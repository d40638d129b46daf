"""The checks that run once, after the first step, and the check for drift."""

from collections import deque
from unittest.mock import Mock

import pytest
import torch
from torch import nn

from horovod_dpsgd.algorithms.decentralized import Decentralized
from horovod_dpsgd.gossip import PartnerExchange
from horovod_dpsgd.script.checks import RuntimeChecks
from horovod_dpsgd.script.checks.drift import DriftCheck


def after_two_steps(model, exchanged):
    algorithm = Mock(Decentralized, model=model, step=1, topology=None, optimizer=None, exchange=Mock(PartnerExchange))
    algorithm.learners = Mock(size=2, rank=0, group=Mock(size=2, rank=0))
    algorithm.counterparts, algorithm.replica = algorithm.learners, Mock(rank=0, size=1)
    observers = RuntimeChecks(algorithm, Mock(), lambda: exchanged, Mock(), Mock(), True, 0, is_strict=True).observers
    for observer in 2 * observers:
        observer.end_step()


def test_a_trained_parameter_that_no_optimizer_exchanges_is_named_once(caplog):
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 1))
    model[0].weight.requires_grad_(False)
    model(torch.ones(2)).backward()
    after_two_steps(model, list(model[1].parameters()))
    assert [message.partition(":")[0] for message in caplog.messages] == ["no DecentralizedOptimizer holds 0.bias"]


@pytest.mark.parametrize("stride", [1, 7], ids=["in step", "jumping"])
def test_drift_is_found_in_the_last_sample_also_if_that_arrives_after_the_last_step(caplog, stride):
    letters = deque()
    mailbox = Mock(send=lambda thing, _: letters.append((3, thing)))
    mailbox.receive = lambda: letters.pop() if letters else None

    def learner(place):
        model = nn.ParameterList([torch.zeros(64)]).requires_grad_(False)
        learners = Mock(size=4, rank=place, training=lambda: [1, 2, 3], mailbox=lambda *_: mailbox)
        algorithm = Mock(model=model, counterparts=learners, replica=Mock(rank=0))
        return algorithm, DriftCheck(algorithm, list, is_enabled=True)

    (_, first), (last, _) = learners = learner(1), learner(3)
    for step in [*range(1, 96, stride), 96]:
        last.model[0].fill_(1 if step > 80 else 0.1 if step > 48 else 0)
        for algorithm, check in learners:
            algorithm.step = step
            check.end_step()
    assert not caplog.text
    first.finish()
    assert "learners drift apart in 0" in caplog.text
