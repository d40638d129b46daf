"""Under MPI, SSGD uses DDP where it cannot use Horovod."""

import sys
from types import SimpleNamespace

import pytest
from conftest import HUNG, REPOSITORY, find_program

from benchmarks.measurements.harness.mpi import is_mpich
from benchmarks.measurements.two_hosts.netns import run_on_host1, why_not
from horovod_dpsgd.algorithms import ssgd

PROGRAM = str(find_program("ssgd_without_horovod.py"))


@pytest.mark.parametrize(
    ("built", "is_on_gpu", "has_own_gpus", "problem"),
    [
        ("mpi", False, False, None),
        ("mpi", True, True, "built for CPUs"),
        ("mpi cuda nccl", True, True, None),
        ("mpi cuda nccl", True, False, "a GPU for each rank"),
        ("mpi rocm", True, False, None),
        ("gloo", False, False, "without MPI"),
        ("", False, False, "cannot be imported"),
    ],
)
def test_which_builds_of_horovod_are_used(monkeypatch, built, is_on_gpu, has_own_gpus, problem):
    flags = {f"{kind}_built": lambda kind=kind: kind in built for kind in ("mpi", "cuda", "nccl", "rocm")}
    monkeypatch.setattr(ssgd, "find_spec", lambda name: name)
    monkeypatch.setitem(sys.modules, "horovod.torch", SimpleNamespace(**flags) if built else None)
    found = ssgd._why_not_horovod(is_on_gpu, has_own_gpus)
    assert problem in found if problem else found is None


@pytest.mark.mpi
def test_ddp_averages_the_gradients_of_any_loss(mpirun):
    assert mpirun(2, find_program("ddp_averages_any_loss.py")).stdout.count("equal") == 2


@pytest.mark.mpi
def test_all_ranks_use_ddp_if_one_lacks_horovod(mpirun):
    assert mpirun(2, PROGRAM).stderr.count("SSGD uses PyTorch's DDP, because Horovod") == 2  # once for each algorithm


@pytest.mark.mpi
@pytest.mark.skipif(why_not() is not None, reason=why_not() or "")
def test_ddp_connects_hosts_that_do_not_reach_each_other_by_name(loaded_python):
    hosts = ["-hosts" if is_mpich() else "-H", "host1:1,host2:1"]
    python = ["env", f"PYTHONPATH={REPOSITORY}", loaded_python]
    done = run_on_host1(["mpirun", "-np", "2", *hosts, *python, PROGRAM], timeout=HUNG)
    assert done.returncode == 0, done.stdout + done.stderr
