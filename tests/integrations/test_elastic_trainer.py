"""What Trainer's main process leaves to its successors."""

import json
from importlib.util import find_spec

import pytest
from conftest import HUNG, find_program, run


@pytest.mark.mpi
@pytest.mark.skipif(not find_spec("transformers"), reason="transformers is not installed")
def test_a_survivor_pushes_and_a_replacement_has_the_whole_history(loaded_python, tmp_path):
    words = [loaded_python, "-m", "horovod_dpsgd.elastic", "--learners=2", "--max-restarts=1"]
    log = run([*words, str(find_program("trainer_successor.py")), str(tmp_path)], HUNG, 0, env={"HF_HUB_OFFLINE": "1"})
    replacement, survivor = (json.loads((tmp_path / f"{place}.json").read_text()) for place in range(2))
    assert set(survivor["pushes"]) == {"tests/successor"}
    assert set(replacement["logged"]) >= set(range(2, 25, 2))  # it may also log the step at which it has caught up
    assert "the script" not in log.stderr and "Traceback" not in log.stderr
