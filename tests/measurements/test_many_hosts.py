"""The conversion of a loss into steps."""

import math

import pytest

from benchmarks.measurements.many_hosts.llama import multiple_of_steps


def test_a_loss_is_converted_to_steps_by_two_runs_of_ssgd():
    losses = [6 - 0.2 * math.log(steps) for steps in (320, 400, 200)]
    assert multiple_of_steps(*losses, length_ratio=2) == pytest.approx(400 / 320)
