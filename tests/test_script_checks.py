"""The checks that run once, after the first step."""

from unittest.mock import Mock

import pytest
import torch
from torch import nn

from horovod_dpsgd.algorithms.decentralized import Decentralized
from horovod_dpsgd.gossip import PartnerExchange
from horovod_dpsgd.script.checks import RuntimeChecks


def after_two_steps(model, exchanged, is_first=True, job_rank=0):
    algorithm = Mock(Decentralized, model=model, step=1, topology=None, optimizer=None, exchange=Mock(PartnerExchange))
    algorithm.learners = Mock(size=2, rank=0, group=Mock(size=2, rank=0))
    observers = RuntimeChecks(algorithm, lambda: exchanged, Mock(), is_first, job_rank).observers
    for observer in 2 * observers:
        observer.end_step()
    return algorithm


def test_a_trained_parameter_that_no_optimizer_exchanges_is_named_once(caplog):
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 1))
    model[0].weight.requires_grad_(False)
    model(torch.ones(2)).backward()
    after_two_steps(model, list(model[1].parameters()))
    assert [message.partition(":")[0] for message in caplog.messages] == ["no DecentralizedOptimizer holds 0.bias"]


@pytest.mark.parametrize(("is_first", "job_rank", "hints"), [(True, 0, 1), (False, 0, 0), (True, 1, 0)])
def test_one_process_suggests_rescaling_once_for_a_model(is_first, job_rank, hints):
    assert after_two_steps(nn.Linear(2, 1), [], is_first, job_rank).suggest_rescaling.call_count == hints
