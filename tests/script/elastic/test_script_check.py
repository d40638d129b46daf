"""Each habit of a DDP script that fails in an elastic job gets one warning, and a correct script gets none."""

import pytest
from conftest import HUNG, find_program, run

WARNINGS = {
    "own-steps": "optimizer.intervals(",
    "same-data": "have equal inputs",
    "scheduler": "register_state(scheduler)",
    "unregistered": "register_state(ema)",
    "own-head": "different parameters outside DDP",
}


@pytest.mark.mpi
@pytest.mark.parametrize(
    ("ranks", "habits"), [(2, ""), (1, "own-steps scheduler"), (2, "same-data unregistered own-head")]
)
def test_just_the_habits_of_the_script_are_named(loaded_python, ranks, habits):
    launcher = [loaded_python, "-m", "horovod_dpsgd.elastic", "--learners=2", f"--ranks-per-learner={ranks}"]
    log = run([*launcher, "--max-restarts=0", str(find_program("ddp_habits.py")), *habits.split()], HUNG, 0).stderr
    expected = {name: (name in habits) * (2 if name == "scheduler" else 1) for name in WARNINGS}  # by each learner
    assert {name: log.count(text) for name, text in WARNINGS.items()} == expected
    assert habits or not log
