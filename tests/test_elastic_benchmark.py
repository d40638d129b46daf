import json

import numpy as np

from benchmarks.elastic.__main__ import COLUMNS, curves
from benchmarks.elastic.report import report


def test_steps_that_are_repeated_after_a_restart_are_no_progress(tmp_path):
    before = [(0.5 * step, 0, 100, step, 2.0) for step in range(4)]
    after = [(3 + 0.5 * step, 0, 101, step, 1.0) for step in range(2, 6)]  # from the checkpoint of step 2
    run = curves(np.array(before + after, COLUMNS), range(2, 3), 6)
    assert run == {"pauses": [3.5], "step": [1, 3, 3, 3, 3, 5], "loss": [2, 2, None, None, 1, 1]}
    (tmp_path / "deaths.jsonl").write_text(json.dumps(run | {"method": "elastic", "kills": [2]}))
    assert "| 3.50 (3.50 - 3.50) | 5 (5 - 5) | 1.500 " in report(tmp_path)
