"""What a learner reports of its gradients, and when."""

import math

import pytest
import torch

from horovod_dpsgd.algorithms.traffic.urgency import GradientSizes, urgencies


def relative_urgencies(*steps, rates=(1, 1)):
    """Returns the second tensor's urgency over the first's, from the report after these gradients."""
    sizes = GradientSizes([4, 400])
    for gradients in steps:
        sizes.measure(gradients)
    sizes.end_exchange(rates)
    first, second = urgencies([sizes.report])
    return second / first


def gradients(first, second):
    return [torch.full((4,), float(first)), torch.full((100, 4), float(second))]


def test_urgency_is_the_learning_rate_times_the_root_mean_square_of_the_gradient():
    assert relative_urgencies(gradients(1, 8)) == 8
    assert relative_urgencies(gradients(1, 8), rates=(torch.tensor(2.0**-8), 2.0**-10)) == 2
    assert relative_urgencies(gradients(1, 8), rates=(0, 0)) == 8, "a warm-up may begin at 0"


def test_steps_count_equally_and_those_that_are_not_finite_not_at_all():
    steps = gradients(1, 0), gradients(0, 1e6), gradients(math.inf, 1), gradients(1, math.nan), [None, None]
    assert relative_urgencies(*steps) == pytest.approx(0.1, rel=0.3)


def test_gradients_may_be_sparse_missing_or_of_16_bits():
    first, second = gradients(1, 8)
    assert relative_urgencies([first.bfloat16(), second.to_sparse()]) == 8
    assert relative_urgencies([first, None]) == 0


def test_a_tensor_that_only_one_learner_trains_is_urgent_and_without_gradients_the_plan_stays():
    assert urgencies([bytes([200, 0]), bytes([0, 204])]) == [1, 4]
    assert urgencies([bytes(2), bytes(2)]) is None


def test_reports_are_rare_and_gradients_are_read_only_shortly_before_them():
    sizes, reported, measured = GradientSizes([1]), [], 0
    for _ in range(3000):
        measured += sizes.is_measuring
        sizes.end_exchange([1])
        if sizes.report:
            reported.append(sizes.exchanges)
    assert reported == [1, 4, 16, 64, 256, 1024, 2048] and measured == 5 * 16
