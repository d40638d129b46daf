"""Jobs on two hosts that lose a learner or a whole host."""

import json
import re
import sys

import pytest
from conftest import HUNG, REPOSITORY, mpi_library
from PIL import Image

from benchmarks.measurements.two_hosts.netns import run_on_host1, sshd, why_not
from horovod_dpsgd.training.storage.checkpoints import checkpoint

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.skipif(why_not() is not None, reason=why_not() or ""),
    pytest.mark.skipif("HYDRA" in mpi_library(), reason=f"{mpi_library()}: the launch lines and words are Open MPI's"),
]
FAULTY = str(REPOSITORY / "tests/reliability/faulty_train.py")
OPTIONS = ["--algo", "dpsgd", "--topology", "matching", "--synthetic", "--batch-size", "300", "--max-steps", "40"]
OPTIONS += ["--checkpoint-every", "10", "--log-every", "5"]
OPTIONS += ["--stall-timeout", "0"]  # so that a job ends only if it notices the death itself
PASS_ON = ["-x", "FAULT"]


def test_the_hosts_are_joined_by_the_ssh_that_is_named():
    """A real sshd sets SSH_CONNECTION. The script that replaces ssh does not."""
    seen = run_on_host1(["ssh", "host2", "echo $SSH_CONNECTION on $(hostname)"], timeout=30).stdout.split()
    assert seen == (["10.77.0.1", *seen[1:2], "10.77.0.2", "22", "on", "host2"] if sshd() else ["on", "host2"])


def test_a_learner_killed_on_another_host_ends_the_job(loaded_python, tmp_path):
    env = {"FAULT": "kill-forward:1:25"}
    launch = ["mpirun", "-np", "2", "-H", "host1:1,host2:1", *PASS_ON, loaded_python, FAULTY, *OPTIONS]
    done = run_on_host1([*launch, "--output", str(tmp_path / "run")], timeout=HUNG, env=env)
    assert done.returncode != 0
    # Either mpirun or the other learner reports the failure first
    reason = r"process rank 1 with PID \d+ on node host2 exited on signal 9|An error occurred in Socket closed"
    assert re.search(reason, " ".join(done.stderr.split())), done.stderr
    assert checkpoint.newest(tmp_path / "run/checkpoints", pytest.fail).step == 20


def test_when_a_host_is_lost_the_job_goes_on_without_it(loaded_python, tmp_path):
    """The learner on host2 is killed, and host2 no longer answers. The job starts again on host1 alone."""
    run, gone = tmp_path / "run", tmp_path / "host2-is-gone"
    check = f"sh -c 'test {{host}} = host1 || ! test -e {gone}'"
    restart = [sys.executable, "-m", "horovod_dpsgd.restart", "--pause", "0", "--hosts", "host1:1,host2:1"]
    restart += ["--check", check, "--done", str(run / "result.json"), "--"]
    start = ["sh", "-c", f'"$@" || {{ s=$?; touch {gone}; exit $s; }}', "sh"]
    launch = ["mpirun", "-np", "{np}", "-H", "{hosts}", *PASS_ON, loaded_python, FAULTY, *OPTIONS]
    words = [*restart, *start, *launch, "--output", str(run), "--resume", "auto", "--resume-average"]
    done = run_on_host1(words, timeout=HUNG, env={"FAULT": "kill-forward:1:25", "PYTHONPATH": str(REPOSITORY)})
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-4000:]
    assert "host2 does not respond" in done.stderr
    ended = json.loads((run / "result.json").read_text())
    assert (ended["learners"], ended["steps"], ended["hosts"]) == (1, 40, ["host1"])


@pytest.mark.slow
def test_hosts_with_a_disk_each_go_on_from_the_newest_step(loaded_python, tmp_path):
    Image.new("L", (28, 28)).save(tmp_path / "digit.png")
    train = [str(REPOSITORY / "benchmarks/cv/train.py"), "--algo", "dpsgd", "--synthetic", "--batch-size", "32"]
    train += ["--checkpoint-every", "50", "--max-steps", "2000", "--output", "runs/sites", "--resume", "auto"]
    words = [sys.executable, str(REPOSITORY / "tests/two_hosts/rented_machines.py"), "digit.png", loaded_python, *train]
    done = run_on_host1(words, timeout=3 * HUNG, env={"PYTHONPATH": str(REPOSITORY)}, cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
