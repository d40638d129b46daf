"""The README's script works as it stands."""

import re
import subprocess

import pytest
import torch
from conftest import HUNG, environment, find_program


@pytest.mark.mpi
def test_the_script_trains_through_a_straggler_and_a_death(loaded_python, tmp_path):
    words = [loaded_python, "-m", "horovod_dpsgd.elastic", "--learners=4", find_program("readme_with_faults.py")]
    done = subprocess.run(words, cwd=tmp_path, env=environment(), capture_output=True, text=True, timeout=HUNG)
    assert done.returncode == 0 and (tmp_path / "back").exists(), done.stderr
    assert re.findall(r"step (\d+): loss", done.stdout) == ["100", "200", "300", "400"]
    assert "the script" not in done.stderr and "is without" not in done.stderr
    torch.testing.assert_close(torch.load(tmp_path / "model.pt")["weight"], torch.eye(16), rtol=0, atol=0.05)
