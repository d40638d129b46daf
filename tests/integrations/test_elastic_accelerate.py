"""What a replacement receives in an accelerate script, and what each form of the training loop guarantees."""

import json
from importlib.util import find_spec

import pytest
from conftest import HUNG, find_program, run, slow


@pytest.mark.mpi
@pytest.mark.skipif(not find_spec("accelerate"), reason="accelerate is not installed")
@pytest.mark.parametrize("loop", [slow("epochs"), "intervals", "own"])
def test_a_replacement_is_a_whole_learner(loaded_python, tmp_path, loop):
    words = [loaded_python, "-m", "horovod_dpsgd.elastic", "--learners=2", "--max-restarts=1"]
    log = run([*words, str(find_program("accelerate_replacement.py")), str(tmp_path), loop], HUNG, 0).stderr
    replacement, survivor = (json.loads((tmp_path / f"{place}.json").read_text()) for place in range(2))
    assert replacement == survivor | {"has_empty_parts": loop == "own"}
    assert (survivor["marks"], survivor["trains"], survivor["step"]) == ([7, 7], [True, False, True], 80)
    saved = {path.parent.name for path in tmp_path.glob("*/model.safetensors")}
    assert saved == {f"step-{step}" for step in range(10, 81, 10)}
    assert "will not receive the Notes" in log and "Traceback" not in log
    for warning in ("counts its own steps", f"written nothing to {tmp_path}/alone"):
        assert (warning in log) == (loop == "own"), warning
