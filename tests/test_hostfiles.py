"""Horovod reads the hostfiles, and slurm.sbatch runs, with scripts in place of Slurm's commands and mpirun."""

import os
import signal
import subprocess
import time

import pytest
import yaml
from conftest import HUNG, REPOSITORY

SCRIPT = REPOSITORY / "hostfiles/slurm.sbatch"
JOB = """#!/bin/bash
[ "$1" = --version ] && echo "{version}" && exit
trap 'sleep 0.3; exit 143' {passed_on}
trap 'exit 1' {deadly}
echo "$@" >{folder}/started
for _ in $(seq {tenths}); do sleep 0.1; done
exit {status}
"""
OPEN_MPI = {"version": "mpirun (Open MPI) 5.0.11", "passed_on": "USR2", "deadly": "TERM"}
MPICH = {"version": "HYDRA build details:", "passed_on": "TERM", "deadly": "USR2"}


def submit(folder, tenths, status, *arguments, mpi=OPEN_MPI, launcher="mpirun"):
    (folder / "bin").mkdir()
    (folder / ".venv/bin").mkdir(parents=True)
    (folder / ".venv/bin/activate").touch()
    programs = {"mpirun": JOB.format(folder=folder, tenths=tenths, status=status, **mpi)}
    # With any MPI, srun kills the job at SIGTERM and passes SIGUSR2 on (SchedMD/slurm, src/srun/signals.c)
    programs["srun"] = JOB.format(folder=folder, tenths=tenths, status=status, **OPEN_MPI)
    script = folder / "slurm.sbatch"
    script.write_text(SCRIPT.read_text().replace(f"# launch=({launcher}", f"launch=({launcher}"))
    programs["scontrol"] = f'#!/bin/sh\necho "$@" >{folder}/requeued\n'
    for name, text in programs.items():
        (folder / "bin" / name).write_text(text)
        (folder / "bin" / name).chmod(0o755)
    slurm = {"SLURM_NTASKS": "16", "SLURM_JOB_ID": "77", "SLURM_SUBMIT_DIR": str(folder)}
    env = os.environ | slurm | {"PATH": f"{folder}/bin:{os.environ['PATH']}"}
    job = subprocess.Popen(["bash", str(script), *arguments], env=env)
    end = time.monotonic() + HUNG
    while not (folder / "started").exists():
        assert time.monotonic() < end
        time.sleep(0.02)
    return job


@pytest.mark.parametrize("status", [0, 1])
def test_the_job_s_status_is_the_script_s(tmp_path, status):
    job = submit(tmp_path, 1, status)
    assert job.wait(timeout=HUNG) == status
    words = "-np 16 --bind-to none python benchmarks/cv/train.py --algo dpsgd --topology matching"
    assert (tmp_path / "started").read_text().strip() == words
    assert not (tmp_path / "requeued").exists()


@pytest.mark.parametrize("resume", [["--resume", "auto"], ["--resume=auto"], ["--resume"]])
def test_before_the_time_limit_the_run_saves_and_is_queued_again_if_it_can_go_on(tmp_path, resume):
    job = submit(tmp_path, 200, 0, "--output", "runs/a", *resume)
    time.sleep(0.2)
    job.send_signal(signal.SIGUSR2)
    assert job.wait(timeout=HUNG) == 143
    assert (tmp_path / "requeued").exists() == ("auto" in resume[-1])


@pytest.mark.parametrize(("mpi", "launcher"), [(MPICH, "mpirun"), (OPEN_MPI, "srun"), (MPICH, "srun")])
def test_learners_are_asked_to_end_by_the_signal_that_their_launcher_passes_on(tmp_path, mpi, launcher):
    job = submit(tmp_path, 200, 0, "--resume", "auto", mpi=mpi, launcher=launcher)
    time.sleep(0.2)
    job.send_signal(signal.SIGUSR2)
    assert job.wait(timeout=HUNG) == 143
    assert (tmp_path / "started").read_text().startswith("--mpi=pmix" if launcher == "srun" else "-np 16")
    assert (tmp_path / "requeued").exists()


@pytest.mark.parametrize(("name", "hosts"), [("localhost", "localhost:16"), ("two-hosts", "host1:8,host2:8")])
def test_horovodrun_reads_the_hostfiles(name, hosts):
    reader = pytest.importorskip("horovod.runner.common.util.hosts")
    assert reader.parse_host_files(REPOSITORY / f"hostfiles/{name}.txt") == hosts


def test_the_kubernetes_manifest_fits_the_schema():
    validator = pytest.importorskip("kubernetes_validate")
    service, job = yaml.safe_load_all((REPOSITORY / "hostfiles/kubernetes-elastic.yaml").read_text())
    for resource in (service, job):
        validator.validate(resource, "1.33", strict=True)
    job["spec"]["parallelisms"] = 4
    with pytest.raises(validator.ValidationError):
        validator.validate(job, "1.33", strict=True)
