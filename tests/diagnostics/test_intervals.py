"""Intervals by the jackknife hold the truth as often as they say."""

from __future__ import annotations

import math
import statistics

import pytest
import torch
from support.known_landscapes import one_thread  # noqa: F401

from benchmarks.paper.landscape.objective import mean_and_error
from horovod_dpsgd.diagnostics import intervals
from horovod_dpsgd.diagnostics.dynamics import noise

LR = 0.7


def test_intervals_hold_the_truth_as_often_as_they_say():
    """The variance of the sample mean is as large as |g|^2, so that |mean|^2 would be twice too large on average."""
    numbers = torch.Generator().manual_seed(0)
    g, g_a = torch.randn(2, 200, generator=numbers, dtype=torch.float64)
    g_a = g + 0.5 * g_a
    truth = [*noise(g_a, g, LR), float(g @ g)]
    held, values = torch.zeros(3), []
    for _ in range(400):
        mean = intervals.SampleMean(OneLearner(), 200, torch.device("cpu"), sampled=True)
        for group in torch.randn(10, 5, 200, generator=numbers, dtype=torch.float64) * 50**0.5 + g:
            mean.add(group.mean(0), 5)
        whole, *without = (
            [*noise(g_a, each.vector, LR, each.square), each.square]
            for each in (mean.gather(), *mean.without_each_group())
        )
        found = intervals.jackknife(dict(enumerate(whole)), [dict(enumerate(rest)) for rest in without])
        held += torch.tensor([found[f"{at}_low"] <= true <= found[f"{at}_high"] for at, true in enumerate(truth)])
        values.append(whole)
    assert held.min() / 400 >= 0.91
    assert [statistics.median(column) for column in zip(*values, strict=True)] == pytest.approx(truth, rel=0.05)


class OneLearner:
    size = 1

    def sum(self, tensor):
        return tensor.clone()


def test_of_a_mean_the_jackknife_is_the_usual_interval():
    values = [3.0, 5.0, 4.0, 8.0]
    without = [{"mean": (sum(values) - value) / 3} for value in values]
    average, error = mean_and_error(values)
    half_width = intervals.student_t(3) * error
    expected = {"mean_low": average - half_width, "mean_high": average + half_width}
    assert intervals.jackknife({"mean": 5.0}, without) == pytest.approx(expected)


@pytest.mark.parametrize(
    ("freedom", "quantile"), [(1, 12.706), (2, 4.303), (3, 3.182), (6, 2.447), (9, 2.262), (30, 2.042), (10**6, 1.960)]
)
def test_student_s_quantiles_match_the_table(freedom, quantile):
    assert intervals.student_t(freedom) == pytest.approx(quantile, rel=0.02 if freedom == 3 else 1e-3)


@pytest.mark.parametrize("without", [[], [1.0], [1.0, math.inf]])
def test_without_two_finite_groups_there_is_no_interval(without):
    found = intervals.jackknife({"x": 2.0}, [{"x": value} for value in without])
    assert math.isnan(found["x_low"]) and math.isnan(found["x_high"])
