"""The scripts in hostfiles/ under a real Slurm with two hosts."""

import os
import shutil
import sys

import pytest
from conftest import HUNG, REPOSITORY, slow

from benchmarks.measurements.two_hosts.netns import run_on_host1, why_not

LEARNER = """
import os, signal, sys, time
asked = []
signal.signal(signal.SIGUSR2, lambda *_: asked.append(True))
signal.signal(signal.SIGTERM, signal.SIG_IGN)
print("learner on", os.uname().nodename, *sys.argv[1:], flush=True)
while not asked:
    time.sleep(0.1)
open(f"saved-{os.getpid()}", "w").close()
while sum(name.startswith("saved-") for name in os.listdir()) < 16:
    time.sleep(0.1)
sys.exit(143)
"""
# Before the time limit Slurm signals only the script, and at a preemption only the steps. scancel does the same.
TIME_LIMIT = "scancel --batch --signal=USR2 1"
PREEMPTION = "scancel --signal=TERM 1"
JOB = """
set -e
sbatch --output=log slurm.sbatch --resume auto
until [ "$(grep -c learner log)" = 16 ]; do sleep 0.1; done
until [ "$(scontrol show step 1 | grep -c '^StepId=1.[0-9]')" = 2 ]; do sleep 0.1; done
{notice}
until scontrol show job 1 | grep -E 'Restarts=1|FAILED'; do sleep 0.1; done
"""

WITHOUT_MPI = """
import sys
import torch
import horovod_dpsgd as dpsgd
model = torch.nn.Linear(3, 1)
optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model)
for _ in range(3):
    model(torch.ones(3)).sum().backward()
    optimizer.step()
assert "mpi4py.MPI" not in sys.modules
print("learner", dpsgd.rank(), "of", dpsgd.size(), "on", dpsgd.init().hosts[dpsgd.rank()], flush=True)
"""

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.skipif(why_not() is not None, reason=why_not() or ""),
    pytest.mark.skipif(os.geteuid() != 0, reason="slurmd wants to be root"),
    pytest.mark.skipif(
        not all(map(shutil.which, ("slurmctld", "slurmd", "sbatch"))), reason="no Slurm (Debian: slurmctld, slurmd)"
    ),
]


@pytest.mark.parametrize(
    ("launcher", "notice"),
    [("mpirun", PREEMPTION), ("srun", TIME_LIMIT), slow("mpirun", TIME_LIMIT), slow("srun", PREEMPTION)],
)
def test_a_job_is_asked_to_end_and_queued_again(tmp_path, launcher, notice):
    for name, text in {".venv/bin/activate": "", "benchmarks/cv/train.py": LEARNER}.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(text)
    script = (REPOSITORY / "hostfiles/slurm.sbatch").read_text().replace(f"# launch=({launcher}", f"launch=({launcher}")
    (tmp_path / "slurm.sbatch").write_text(script.replace("--mpi=pmix", "--mpi=none"))  # these learners do not use MPI
    (tmp_path / "slurm").mkdir()
    slurm = ["sh", str(REPOSITORY / "benchmarks/measurements/two_hosts/slurm.sh"), str(tmp_path / "slurm")]
    done = run_on_host1([*slurm, "sh", "-c", JOB.format(notice=notice)], timeout=HUNG, cwd=tmp_path)
    log = (tmp_path / "log").read_text()
    assert "Restarts=1" in done.stdout, done.stdout + done.stderr + log
    assert [log.count(f"learner on host{n} --resume auto") for n in (1, 2)] == [8, 8]
    assert len(list(tmp_path.glob("saved-*"))) == 16


def test_srun_without_pmix_starts_learners_on_two_hosts(tmp_path, loaded_python):
    (tmp_path / "train.py").write_text(WITHOUT_MPI)
    (tmp_path / "slurm").mkdir()
    slurm = ["sh", str(REPOSITORY / "benchmarks/measurements/two_hosts/slurm.sh"), str(tmp_path / "slurm")]
    srun = ["srun", "--mpi=none", "--nodes=2", "--ntasks=2", loaded_python, "train.py"]
    done = run_on_host1([*slurm, *srun], timeout=HUNG, cwd=tmp_path)
    for rank in (0, 1):
        assert f"learner {rank} of 2 on host{rank + 1}" in done.stdout, done.stdout + done.stderr


def test_a_task_of_an_elastic_array_is_requeued_and_joins_again(tmp_path, loaded_python):
    (tmp_path / ".venv/bin").mkdir(parents=True)
    (tmp_path / ".venv/bin/activate").write_text(f"PATH={tmp_path}/.venv/bin:$PATH")
    command = tmp_path / ".venv/bin/horovod-dpsgd"
    command.write_text(f'#!/bin/sh\nshift\nexec {loaded_python} -m horovod_dpsgd.elastic "$@"\n')
    command.chmod(0o755)
    (tmp_path / "slurm").mkdir()
    slurm = ["sh", str(REPOSITORY / "benchmarks/measurements/two_hosts/slurm.sh"), str(tmp_path / "slurm")]
    scene = [sys.executable, str(REPOSITORY / "tests/two_hosts/slurm_array.py"), loaded_python, str(tmp_path)]
    env = {"PYTHONPATH": f"{REPOSITORY}:{REPOSITORY / 'tests'}"}
    done = run_on_host1([*slurm, *scene], timeout=HUNG, cwd=tmp_path, env=env)
    assert done.returncode == 0, done.stderr[-3000:] + (tmp_path / "log").read_text()
