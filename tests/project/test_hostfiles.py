"""Horovod reads the hostfiles, and slurm.sbatch runs, with scripts in place of Slurm's commands and mpirun."""

import os
import re
import signal
import subprocess
from pathlib import Path

import pytest
import yaml
from conftest import HUNG, REPOSITORY, environment

from horovod_dpsgd.elastic.__main__ import free_address
from horovod_dpsgd.job.waiting import wait_until

SCRIPT = REPOSITORY / "hostfiles/slurm.sbatch"
JOB = """#!/bin/bash
[ "$1" = --version ] && echo "{version}" && exit
[ "$1" = --quiet ] && exit # the step that waits for a preemption
trap 'sleep 0.3; exit 143' {passed_on}
trap 'exit 1' {deadly}
echo "$@" >{folder}/started
for _ in $(seq {tenths}); do sleep 0.1; done
exit {status}
"""
UNTIL_SIGNAL = int(10 * HUNG)  # tenths of a second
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
    wait_until((folder / "started").exists, lambda: "the script starts no launcher", HUNG)
    return job


def announce_time_limit(job):
    """Sends SIGUSR2 as Slurm does, once the script has set its trap."""

    def has_trap():
        caught = re.search(r"SigCgt:\s*(\w+)", Path(f"/proc/{job.pid}/status").read_text())[1]
        return int(caught, 16) >> (signal.SIGUSR2 - 1) & 1

    wait_until(has_trap, lambda: "the script does not catch SIGUSR2", HUNG)
    job.send_signal(signal.SIGUSR2)


@pytest.mark.parametrize("status", [0, 1])
def test_the_job_s_status_is_the_script_s(tmp_path, status):
    job = submit(tmp_path, 1, status)
    assert job.wait(timeout=HUNG) == status
    words = "-np 16 --bind-to none python benchmarks/cv/train.py --algo dpsgd --topology matching"
    assert (tmp_path / "started").read_text().strip() == words
    assert not (tmp_path / "requeued").exists()


def test_the_first_argument_may_name_the_program(tmp_path):
    assert submit(tmp_path, 1, 0, "nlp", "--amp").wait(timeout=HUNG) == 0
    assert (tmp_path / "started").read_text().endswith("python benchmarks/nlp/train.py --amp\n")


@pytest.mark.parametrize("resume", [["--resume", "auto"], ["--resume=auto"], ["--resume"]])
def test_before_the_time_limit_the_run_saves_and_is_queued_again_if_it_can_go_on(tmp_path, resume):
    job = submit(tmp_path, UNTIL_SIGNAL, 0, "--output", "runs/a", *resume)
    announce_time_limit(job)
    assert job.wait(timeout=HUNG) == 143
    assert (tmp_path / "requeued").exists() == ("auto" in resume[-1])


@pytest.mark.parametrize(("mpi", "launcher"), [(MPICH, "mpirun"), (OPEN_MPI, "srun"), (MPICH, "srun")])
def test_learners_are_asked_to_end_by_the_signal_that_their_launcher_passes_on(tmp_path, mpi, launcher):
    job = submit(tmp_path, UNTIL_SIGNAL, 0, "--resume", "auto", mpi=mpi, launcher=launcher)
    announce_time_limit(job)
    assert job.wait(timeout=HUNG) == 143
    assert (tmp_path / "started").read_text().startswith("--mpi=pmix" if launcher == "srun" else "-np 16")
    assert (tmp_path / "requeued").exists()


@pytest.mark.parametrize(("name", "hosts"), [("localhost", "localhost:16"), ("two-hosts", "host1:8,host2:8")])
def test_horovodrun_reads_the_hostfiles(name, hosts):
    reader = pytest.importorskip("horovod.runner.common.util.hosts")
    assert reader.parse_host_files(REPOSITORY / f"hostfiles/{name}.txt") == hosts


def executables(folder, **scripts):
    """Returns an environment in which these shell scripts are programs."""
    for name, text in scripts.items():
        (folder / name).write_text(f"#!/bin/bash\n{text}\n")
        (folder / name).chmod(0o755)
    return environment() | {"PATH": f"{folder}:{os.environ['PATH']}"}


LATE_TASK = """
import os, sys, time, torch, horovod_dpsgd as dpsgd
open(f"started-{os.environ['SLURM_ARRAY_TASK_ID']}", "w").close()
while not os.path.exists(sys.argv[1]):
    time.sleep(0.02)
model = torch.nn.Linear(1, 1)
if dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model).is_first:
    print("saves")
"""


def test_a_task_that_is_still_starting_when_the_job_ends_does_not_train_again(loaded_python, tmp_path):
    (tmp_path / ".venv/bin").mkdir(parents=True)
    (tmp_path / ".venv/bin/activate").touch()
    (tmp_path / "train.py").write_text(LATE_TASK)
    launcher = f'exec {loaded_python} -m horovod_dpsgd."$@"'
    programs = {"hostname": "echo 127.0.0.1", "srun": "", "horovod-dpsgd": launcher}
    number = str(free_address().port % 10000)
    env = executables(tmp_path, **programs) | {"SLURM_ARRAY_JOB_ID": number, "SLURM_ARRAY_TASK_COUNT": "2"}
    words = ["bash", REPOSITORY / "hostfiles/slurm-elastic.sbatch", "train.py"]
    early, late = (
        subprocess.Popen([*words, event], cwd=tmp_path, env=env | {"SLURM_ARRAY_TASK_ID": task}, stdout=subprocess.PIPE)
        for task, event in [("0", "started-1"), ("1", "ended")]
    )
    assert early.communicate(timeout=HUNG)[0] == b"saves\n"
    (tmp_path / "ended").touch()
    assert (late.communicate(timeout=HUNG)[0], late.returncode, early.returncode) == (b"", 0, 0)


def test_a_pod_meets_those_that_are_listed_once_it_is_listed_itself(tmp_path):
    _, job = yaml.safe_load_all((REPOSITORY / "hostfiles/kubernetes-elastic.yaml").read_text())
    (container,) = job["spec"]["template"]["spec"]["containers"]
    getent = "cat pods; printf '127.0.0.2      %s\\n' 'STREAM dpsgd' DGRAM RAW >>pods"
    env = executables(tmp_path, getent=getent, sleep="", **{"horovod-dpsgd": 'echo "$@"'}) | {"POD_IP": "127.0.0.2"}
    (tmp_path / "pods").write_text("127.0.0.22     STREAM dpsgd\n")
    words = subprocess.check_output(
        container["command"] + container["args"], cwd=tmp_path, env=env, timeout=HUNG
    ).split()
    assert b"--meet=[127.0.0.2]:29400,[127.0.0.22]:29400" in words and words[-1] == b"train.py"


def test_the_kubernetes_manifest_fits_the_schema():
    validator = pytest.importorskip("kubernetes_validate")
    service, job = yaml.safe_load_all((REPOSITORY / "hostfiles/kubernetes-elastic.yaml").read_text())
    for resource in (service, job):
        validator.validate(resource, "1.33", strict=True)
    job["spec"]["parallelisms"] = 4
    with pytest.raises(validator.ValidationError):
        validator.validate(job, "1.33", strict=True)
