"""The search for a method's steps on losses with a closed form, and the times that follow from steps."""

import json
import math
from dataclasses import replace

import pytest

from benchmarks.measurements.time_to_loss.report import Comparison
from benchmarks.measurements.time_to_loss.steps import BASELINE, multiple_of_steps, search
from benchmarks.measurements.time_to_loss.times import Method, read_step_times
from horovod_dpsgd.errors import UserError

HOROVOD = [Method([1.0]), Method([0.6], batch=2), Method([0.3], batch=8)]
DPSGD = [Method([1.1], compression=16), Method([1.5], compression=64)]


def loss(run):
    """DPSGD needs 1.5 times the steps with seed 0, and a tenth more with each further seed. Its best rate is lower."""
    multiple, best_lr = (1, 0.032) if run.method == "ddp" else (1.5 + run.seed / 10, 0.008)
    return 6 + run.seed - 0.2 * math.log(run.steps / multiple) + abs(math.log(run.lr / best_lr))


@pytest.mark.parametrize("guess", [300, 1100])
def test_both_sides_are_tuned_and_each_seed_is_compared_with_its_own_baseline(guess):
    found = search(replace(BASELINE, method="compressed", steps=guess), loss)
    assert found.by_seed(3, loss) == pytest.approx([640, 680, 720])


def test_a_method_that_does_not_reach_the_target_gets_no_figure():
    with pytest.raises(UserError, match="no run of 400 to"):
        search(replace(BASELINE, method="compressed"), lambda run: 4 if run.method == "ddp" else 5)


def test_horovod_takes_its_best_batch_for_each_link():
    comparison = Comparison(HOROVOD, DPSGD, {1: {"host-16": [1.05]}})
    assert comparison.ratios(1, {}) == pytest.approx([1.1 * 1.05])
    assert comparison.ratios(4, {}) == pytest.approx([1.1 * 1.05 / (0.6 * (2 / 3 + 2))])
    assert comparison.ratios(32, {}) == pytest.approx([1.5 * 1.05 / (0.3 * (8 / 3 + 16))])
    assert comparison.ratios(128, {}) == pytest.approx([1.5 * 2.05 / (0.3 * (8 / 3 + 64))])
    assert comparison.break_even() == pytest.approx(2 * (1.1 * 1.05 - 1 / 3), rel=0.02)


def test_measured_steps_replace_calculated_ones(tmp_path):
    path = tmp_path / "step-time.jsonl"
    with path.open("w") as file:
        for method, seconds in {"host-16": 3.6, "horovod-fp16-x2": 9}.items():
            line = {"method": method, "link": "2807kbit", "computation": 3, "turns": [{"seconds": seconds}]}
            print(json.dumps(line), file=file)
    (row,) = Comparison(HOROVOD, DPSGD, read_step_times(path)).table().strip().splitlines()[2:]
    assert row.replace("|", " ").split() == ["4", "2x", "3.00", "1.80", "16", "1.20", "1.32", "0.73"]


def test_a_loss_is_converted_to_steps_by_two_runs_of_ssgd():
    losses = [loss(replace(BASELINE, steps=steps)) for steps in (320, 400, 200)]
    assert multiple_of_steps(*losses, length_ratio=2) == pytest.approx(400 / 320)
