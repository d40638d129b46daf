"""Processes that were started together and do not find each other are noticed."""

from __future__ import annotations

import subprocess

import pytest
from conftest import REPOSITORY, python_with_pytorch

from horovod_dpsgd.system import launching, processes


@pytest.mark.parametrize(
    ("environment", "named"),
    [
        ({}, None),
        ({"OMPI_COMM_WORLD_SIZE": "1"}, None),
        ({"OMPI_COMM_WORLD_SIZE": "4"}, "OMPI_COMM_WORLD_SIZE"),  # mpirun of one library, mpi4py with another
        ({"PMI_SIZE": "2"}, "PMI_SIZE"),
        # mpirun under Slurm starts its daemons by srun, one on each node
        ({"OMPI_COMM_WORLD_SIZE": "1", "SLURM_STEP_NUM_TASKS": "2"}, None),
        ({"WORLD_SIZE": "8", "RANK": "0"}, "WORLD_SIZE"),
        # srun -n 1 torchrun --nproc-per-node 8
        ({"PMI_SIZE": "1", "SLURM_STEP_NUM_TASKS": "1", "WORLD_SIZE": "8", "ROLE_WORLD_SIZE": "8"}, "ROLE_WORLD_SIZE"),
    ],
)
def test_processes_that_do_not_find_each_other_are_noticed(
    monkeypatch: pytest.MonkeyPatch, environment: dict[str, str], named: str | None
) -> None:
    for name in processes.SIZE_VARIABLES:
        monkeypatch.delenv(name, raising=False)
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    reason = processes.why_alone()
    assert reason is None if named is None else reason is not None and named in reason


@pytest.mark.parametrize(
    ("command", "status"),
    [
        (["-m", "horovod_dpsgd.doctor"], 1),
        (["-c", "import horovod_dpsgd as d; d.init()"], 1),
        (["benchmarks/cv/train.py", "--synthetic"], 2),
    ],
)
def test_torchrun_is_no_launcher_of_ours(command: list[str], status: int) -> None:
    environment = launching.environment() | {"WORLD_SIZE": "2", "RANK": "0", "LOCAL_RANK": "0"}
    done = subprocess.run(
        [python_with_pytorch(), *command], env=environment, cwd=REPOSITORY, capture_output=True, text=True, check=False
    )
    assert done.returncode == status
    assert "2 processes were started (WORLD_SIZE), but MPI has not connected them" in done.stdout + done.stderr


def test_under_srun_and_torchrun_the_local_rank_is_torchruns(monkeypatch):
    for name, value in {"SLURM_LOCALID": "0", "TORCHELASTIC_RUN_ID": "job", "LOCAL_RANK": "3"}.items():
        monkeypatch.setenv(name, value)
    assert processes.environment_local_rank() == 3
