"""DPSGD and AD-PSGD under MPICH. The other tests use Open MPI, and `make test` installs both."""

import os
import re
import signal
import subprocess
import time

import pytest
from conftest import HUNG, MPICH, REPOSITORY, environment, find_program, mpi_library, python_with_pytorch, run, slow

from benchmarks.measurements.two_hosts.netns import run_on_host1, why_not

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.skipif("HYDRA" in mpi_library(), reason="MPICH is what all tests run under"),
    pytest.mark.skipif(not (MPICH / "bin/mpirun").exists(), reason=f"{mpi_library()}: no MPICH beside it (make test)"),
]
ENVIRONMENT = {"PATH": f"{MPICH / 'bin'}{os.pathsep}{os.environ.get('PATH', '')}", "PYTHONPATH": str(REPOSITORY)}


@pytest.fixture
def mpich():
    def job(n: int, *words: object, status: int | None = 0, afresh: bool = False) -> subprocess.CompletedProcess[str]:
        python = str(MPICH / "bin/python") if afresh else python_with_pytorch("TESTS_MPICH")
        launch = [str(MPICH / "bin/mpirun"), "-np", str(n), python]
        return run([*launch, *map(str, words)], HUNG, status, env=ENVIRONMENT)

    return job


def test_it_is_mpich(mpich, soak):
    """In the long form its launcher starts these learners itself. Those of the other tests are forks."""
    code = "import horovod_dpsgd as d; n = d.size(); from mpi4py import MPI; print(f'{n}: {MPI.Get_library_version()}')"
    assert mpich(2, "-c", code, afresh=soak).stdout.count("2: MPICH") == 2


def test_dpsgd_matches_equation_2(mpich, soak):
    assert "equal" in mpich(3 if soak else 2, find_program("dpsgd_matches_reference.py")).stdout


def test_adpsgd_keeps_the_mean_to_the_last_bit(mpich):
    mpich(3, find_program("adpsgd_keeps_the_mean.py"), 60, 1031)


def test_locks_are_neither_lost_nor_shared(mpich, soak):
    assert "kept" in mpich(2, find_program("locks_are_kept.py"), 300_000 if soak else 30_000).stdout


def test_exchanges_are_never_torn_or_stale(mpich):
    assert "none torn or stale" in mpich(2, find_program("no_torn_reads.py"), 2000, "matching", 1031).stdout


def test_learners_go_on_after_another_thread_has_ended_mpi(mpich):
    assert mpich(2, find_program("mpi_ends_early.py")).stdout.count("went on") == 2


def test_a_learner_that_stops_is_named(mpich):
    done = mpich(3, find_program("failing_learner.py"), "stop", 3, "complete", status=None)
    assert done.returncode != 0
    assert "the last weights from learner 1 are of step 5; gave up after 3 s" in done.stderr


def test_the_training_script_runs_and_goes_on(mpich, tmp_path, soak):
    options = ["--synthetic", "--batch-size", 300, "--output", tmp_path]
    mpich(2, REPOSITORY / "benchmarks/cv/train.py", *options, "--algo", "dpsgd", "--max-steps", 6, afresh=soak)
    again = mpich(2, REPOSITORY / "benchmarks/cv/train.py", "--max-steps", 9, "--output", tmp_path, "--resume")
    assert "resuming after step 6" in again.stdout + again.stderr


def test_sigterm_to_mpirun_saves_and_ends(tmp_path):
    """MPICH's mpirun forwards SIGTERM to the learners. Open MPI's kills them."""
    options = ["--synthetic", "--batch-size", "300", "--max-steps", "100000", "--slow-learner", "1:20"]
    train = str(REPOSITORY / "benchmarks/cv/train.py")
    launch = [str(MPICH / "bin/mpirun"), "-np", "2", python_with_pytorch("TESTS_MPICH"), train, *options]
    env = environment() | ENVIRONMENT
    job = subprocess.Popen(
        [*launch, "--output", str(tmp_path)], env=env, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )
    end = time.monotonic() + HUNG
    while not ((tmp_path / "metrics.jsonl").exists() and (tmp_path / "metrics.jsonl").read_text()):
        assert time.monotonic() < end
        time.sleep(0.05)
    job.send_signal(signal.SIGTERM)
    out, _ = job.communicate(timeout=HUNG)
    assert re.search(r"interrupted by SIGTERM after step \d+ of 100000", out), out
    assert job.returncode != 0
    assert (tmp_path / "interrupted.json").exists()
    assert list(tmp_path.glob("checkpoints/step-*"))


@pytest.mark.skipif(why_not() is not None, reason=why_not() or "")
@pytest.mark.parametrize(
    ("program", "verdict", "times"),
    [
        slow(["dpsgd_matches_reference.py"], "equal", 9),
        (["no_torn_reads.py", "60", "random-ring", "500003"], "one-sided MPI, none torn or stale", 1),
        slow(["transports_agree.py"], "the transports agree", 1),
    ],
    ids=["equation 2", "no torn reads", "transports agree"],
)
def test_dpsgd_between_two_hosts(program, verdict, times):
    launch = [str(MPICH / "bin/mpirun"), "-np", "4", "-ppn", "2", "-hosts", "host1,host2"]
    learner = [python_with_pytorch("TESTS_MPICH"), str(find_program(program[0])), *program[1:]]
    done = run_on_host1([*launch, *learner], timeout=HUNG, env=ENVIRONMENT)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    assert done.stdout.count(verdict) == times
