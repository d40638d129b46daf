"""When learner 0 warns about the weights and learning rates of its partners, and when it does not."""

from types import SimpleNamespace

import pytest
import torch

from horovod_dpsgd.script.checks.partners import PartnerCheck


@pytest.fixture
def optimizer():
    return torch.optim.SGD([torch.zeros(1, requires_grad=True)], lr=1.0)


def partner_check(optimizer, rank=0, refuse=None):
    parameters = SimpleNamespace(parameters=optimizer.param_groups[0]["params"])
    learners = SimpleNamespace(rank=rank)
    algorithm = SimpleNamespace(optimizer=optimizer, parameters=parameters, learners=learners)
    algorithm.replica = SimpleNamespace(counterparts=SimpleNamespace(rank=0))
    return PartnerCheck(algorithm, refuse)


def compare_rates(optimizer, ours, theirs, rank=0, refuse=None):
    comparison = partner_check(optimizer, rank, refuse)
    for mine, other in zip(ours, theirs, strict=True):
        optimizer.param_groups[0]["lr"] = mine
        comparison.note_rate()
        comparison.rates(1, other)


def test_rates_that_stay_apart_are_named(optimizer, caplog):
    compare_rates(optimizer, [0.1] * 6, [0.2] * 6, rank=1)  # another rank of learner 0
    assert not caplog.text
    compare_rates(optimizer, [0.1] * 6, [0.1, 0.2, 0.2, 0.2, 0.2, 0.2])
    assert "the learning rate is 0.1 on learner 0 and 0.2 on learner 1" in caplog.text


@pytest.mark.parametrize(("theirs", "is_refused"), [(0.2, True), (0.1005, False), (-0.2, False)])
def test_only_a_clear_difference_without_an_excuse_ends_the_job(optimizer, theirs, is_refused):
    """A partner that has left out an update sends its rate with a minus sign."""
    reasons = []
    compare_rates(optimizer, [0.1] * 6, [theirs] * 6, refuse=reasons.append)
    assert bool(reasons) == is_refused


def test_a_partner_that_is_a_step_ahead_has_the_schedule_s_next_rate(optimizer, caplog):
    compare_rates(optimizer, [1.0, 0.9, 0.8, 0.7, 0.6, 0.5], [0.9, 0.8, 0.8, 0.6, 0.5, 0.4])
    assert not caplog.text


def compare_weights(optimizer, rates):
    """Compares two learners whose weights change in every step, but are always equal."""
    comparison = partner_check(optimizer)
    for step, rate in enumerate(rates):
        optimizer.param_groups[0]["lr"] = rate
        optimizer.param_groups[0]["params"][0].data.fill_(step)
        comparison.weights(torch.tensor([float(step)]), 1, torch.tensor([float(step)]))


def test_equal_weights_after_an_update_are_named(optimizer, caplog):
    compare_weights(optimizer, [0.1] * 4)
    assert "learners 0 and 1 have equal weights after an update" in caplog.text


def test_a_step_at_rate_0_is_no_update(optimizer, caplog):
    """Averaging alone may change the last bits, equally on all learners."""
    compare_weights(optimizer, [0.0, 0.1, 0.1, 0.1])
    assert not caplog.text


def test_the_first_update_of_adam_may_be_equal_for_different_batches(optimizer, caplog):
    compare_weights(optimizer, [0.1, 0.1])
    assert not caplog.text
