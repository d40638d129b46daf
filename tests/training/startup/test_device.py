"""`--device auto`, on simulated GPUs."""

import pytest
import simulated_gpu
from conftest import HUNG, find_program, python_with_pytorch, run, slow

from horovod_dpsgd.training.storage.run_folder import read_result

pytestmark = [pytest.mark.mpi, pytest.mark.skipif(bool(simulated_gpu.why_not()), reason=simulated_gpu.why_not() or "")]
TRAIN = (str(simulated_gpu.HERE / "kernels.py"), str(find_program("overfits.py")), "--max-steps=2")


@pytest.fixture
def loaded_python(tmp_path_factory, monkeypatch):
    monkeypatch.setenv("SIMULATED_FOLDER", str(tmp_path_factory.mktemp("nccl")))
    return python_with_pytorch("TESTS_SIMULATED_GPU")


def test_each_rank_takes_a_gpu_and_the_trial_step_changes_nothing(mpirun, tmp_path):
    done = mpirun(2, *TRAIN, "--output", tmp_path, env={"SIMULATED_GPUS": "2"})
    assert "device cuda" in done.stdout.splitlines()[0] and "device: cuda" in (tmp_path / "config.yaml").read_text()
    assert read_result(tmp_path)["heldout"]["loss"] == pytest.approx((3 - 4 * 0.97**2) ** 2)


@pytest.mark.parametrize(
    ("variables", "reason"),
    [({"SIMULATED_GPUS": "1"}, "1 GPU(s) for 2 rank(s)"), ({"SIMULATED_GPUS": "2", "LOSS": "numpy"}, "TypeError")],
)
def test_idle_gpus_get_one_line_and_a_resumed_run_keeps_its_device(mpirun, tmp_path, variables, reason):
    done = mpirun(2, *TRAIN, "--output", tmp_path, env=variables)
    (line,) = [line for line in done.stderr.splitlines() if "GPUs stay idle" in line]
    assert reason in line
    mpirun(2, *TRAIN, "--max-steps=3", "--device=auto", "--resume", "--output", tmp_path, env={"SIMULATED_GPUS": "2"})
    assert (read_result(tmp_path)["device"], read_result(tmp_path)["steps"]) == ("cpu", 3)


@pytest.mark.parametrize(("gpus", "device"), [("2", "cuda"), ("1", "cpu")])
def test_the_elastic_learners_of_a_host_need_a_gpu_each(loaded_python, tmp_path, gpus, device):
    launcher = [loaded_python, "-m", "horovod_dpsgd.elastic", "--learners=2"]
    run([*launcher, *TRAIN, f"--output={tmp_path}"], HUNG, 0, env={"SIMULATED_GPUS": gpus})
    assert read_result(tmp_path)["device"] == device


def test_all_ranks_accumulate_as_the_smallest_gpu_needs(mpirun, tmp_path):
    words = [*TRAIN, "--batch-size=24", "--output", tmp_path]
    assert "3 micro-batches of 4" in mpirun(2, *words, env={"MICRO_BATCHES": "12,5"}).stderr
    result = read_result(tmp_path)
    assert (result["device"], result["config"]["accumulate"]) == ("cuda", 3) and result["peak_gpu_memory_bytes"] > 0
    mpirun(2, *words, "--resume", "--max-steps=3", env={"MICRO_BATCHES": "2,12"})
    result = read_result(tmp_path)
    assert result["config"]["accumulate"] == 6 and result["heldout"]["loss"] == pytest.approx((3 - 4 * 0.97**3) ** 2)


def test_the_users_accumulate_is_not_changed(mpirun, tmp_path):
    done = mpirun(1, *TRAIN, "--set=accumulate=1", "--output", tmp_path, env={"MICRO_BATCHES": "1"})
    assert "larger value of accumulate" in done.stderr and read_result(tmp_path)["device"] == "cpu"


@pytest.mark.parametrize("run_name", ["cv/imagenet", slow("all")])
def test_the_papers_recipes_start_on_gpus_of_16_and_40_gb(loaded_python, run_name):
    lines = run([loaded_python, str(find_program("recipes_fit.py")), run_name], 3 * HUNG, 0).stdout.splitlines()
    assert any(line.startswith("| imagenet | resnet50 |") and line.endswith("| 4 | 2 |") for line in lines), lines
