"""The baseline trains on the simulated GPUs of two hosts, with any build of Horovod."""

import pytest
import simulated_gpu
from conftest import HUNG, REPOSITORY, python_with_pytorch

from benchmarks.measurements.harness.mpi import is_mpich
from benchmarks.measurements.two_hosts.netns import run_on_host1, why_not

REASON = why_not() or simulated_gpu.why_not()
TRAIN = "-m simulated_gpu.kernels benchmarks/cv/train.py --device cuda --synthetic --batch-size 16 --max-steps 3"


@pytest.mark.mpi
@pytest.mark.skipif(REASON is not None, reason=REASON or "")
def test_each_rank_opens_only_the_gpu_of_its_local_rank(tmp_path):
    """The simulator aborts a process that opens a second GPU."""
    variables = simulated_gpu.environment() | {"SIMULATED_FOLDER": tmp_path}
    loaded_python = python_with_pytorch("TESTS_SIMULATED_GPU")
    mpirun = ["mpirun", "-np", "2", "-hosts" if is_mpich() else "-H", "host1:1,host2:1"]
    python = ["env", *(f"{name}={value}" for name, value in variables.items()), loaded_python]
    options = ["--algo", "ssgd-star", "--noise-std", "0.01", "--output", str(tmp_path / "run")]
    done = run_on_host1([*mpirun, *python, *TRAIN.split(), *options], timeout=HUNG, cwd=REPOSITORY)
    assert done.returncode == 0 and (tmp_path / "run/result.json").exists(), done.stdout + done.stderr
