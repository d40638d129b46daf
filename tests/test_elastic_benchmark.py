import json

import numpy as np

from benchmarks.elastic.__main__ import COLUMNS, curves, work
from benchmarks.elastic.report import report


def test_steps_that_are_repeated_after_a_restart_are_no_progress(tmp_path):
    before = [(0.5 * step, 0, 100, step, 2.0) for step in range(4)]
    after = [(3 + 0.5 * step, 0, 101, step, 1.0) for step in range(2, 6)]  # from the checkpoint of step 2
    run = curves(np.array(before + after, COLUMNS), range(2, 3), 6)
    assert run == {"pauses": [3.5], "step": [1, 3, 3, 3, 3, 5], "loss": [2, 2, None, None, 1, 1]}
    (tmp_path / "deaths.jsonl").write_text(json.dumps(run | {"method": "elastic", "kills": [2]}))
    assert "| 3.50 (3.50 - 3.50) | 5 (5 - 5) | 1.500 " in report(tmp_path)


def test_only_asynchronous_learners_may_train_twice_in_a_step(tmp_path):
    steps = np.array([(0.1 * k, k % 2, 100, k // 4, 20.0 - k) for k in range(20)], COLUMNS)
    assert work(steps, 2, "ddp")["batches"] == [6, 10]
    run = work(steps, 2, "asynchronous")
    assert run == {"batches": [10, 20], "share": round(20 / 54, 4), "final_loss": 1.5}
    fixed = {"method": "torchrun", "batches": [20], "final_loss": 1.25}
    runs = [run | {"method": "asynchronous", "kills": [1], "loss": [2, 1]}, fixed]
    (tmp_path / "stragglers.jsonl").write_text("\n".join(map(json.dumps, runs)))
    assert "| 2 | 37.0 (37.0 - 37.0) | 20 (20 - 20) | 1.500 " in report(tmp_path)
