"""Scripts for DistributedDataParallel train by DPSGD."""

import re

import pytest
from conftest import REPOSITORY, find_program, slow


@pytest.mark.mpi
@pytest.mark.parametrize("when", ["after", "before"])
def test_a_script_for_ddp_trains_by_dpsgd(torchrun, when):
    assert "3 learners equal eq. 2" in torchrun(3, find_program("ddp_script.py"), when).stdout


@pytest.mark.mpi
@pytest.mark.parametrize("way", [slow("plain"), "dpsgd", slow("ssgd")])
def test_the_whole_example_goes_on_from_its_checkpoint(torchrun, tmp_path, way):
    words = [REPOSITORY / "examples/ddp_training.py", tmp_path, *["--plain"] * (way == "plain")]
    runs = [torchrun(2, *words, "--stop-after", epochs, env={"DPSGD_ALGO": way}) for epochs in (5, 6)]
    ((epoch, accuracy),) = re.findall(r"epoch (\d): .*accuracy ([\d.]+)", runs[1].stdout)
    assert epoch == "6" and float(accuracy) > 95
    assert not any("learner" in done.stderr for done in runs), "no warning"
