"""An elastic job ends with status 0 only if it has reached its end, and then its result is saved."""

import itertools
import random
import re
import signal
import subprocess
import sys
from contextlib import nullcontext

import pytest
import torch
from support.elastic_jobs import PATIENCE, Job

from horovod_dpsgd.elastic.__main__ import free_address
from horovod_dpsgd.system import launching

pytestmark = pytest.mark.mpi


@pytest.fixture
def job(loaded_python, tmp_path):
    with Job(loaded_python, tmp_path) as job:
        yield job


def saved(job):
    """Returns the step and the training of the newest checkpoint, after checking its weights and its scheduler."""
    while True:
        try:
            state = torch.load(max(job.folder.glob("kept/checkpoint-*.pt")), weights_only=True)
        except FileNotFoundError:  # it has just been replaced
            continue
        assert state["registered"][0]["last_epoch"] == state["step"]
        assert (state["model"]["weight"] - 1).abs().max() < 1e-2
        return state["step"], state["optimizer"]["decentralized"]["progress"]["batches"]


def harm(job, fault, victim, places):
    """Lets a fault happen to a learner, and waits until the job is whole again."""
    others, gone = [place for place in places if place != victim], []
    if fault == "suspension":
        job.signal(signal.SIGSTOP, victim)
        job.until_together(*others)
        job.signal(signal.SIGCONT, victim)
    elif fault == "cut":
        job.write("cut", victim)
        job.until_together(victim)
        job.until_together(*others)
        (job.folder / "cut").unlink()
    elif fault == "death of all":
        gone = [job.news(place)["pid"] for place in places]
        job.signal(signal.SIGKILL, *places)
    elif fault == "death in saving":
        (first,) = (place for place in places if job.news(place)["is_first"])
        gone = [job.news(first)["pid"]]
        job.order(f"{first}.save")
    elif fault == "death":
        gone = [job.news(victim)["pid"]]
        job.order(f"{victim}.backward")
    else:
        job.order(f"{victim}.do", fault)
    job.until_together(*places, gone=gone)


def test_the_saved_result_survives_any_mix_of_faults(job, soak):
    chance = random.Random(67)
    kinds = ["death", "death in saving", "death of all", "suspension", "cut", "nan", "huge"]
    rounds = (chance.sample(kinds, len(kinds)) for _ in itertools.count())
    faults, last = itertools.chain.from_iterable(rounds), (0, 0)
    sizes = [chance.randint(2, 4) for _ in range(12)] if soak else [3, 2]
    for number, size in enumerate(sizes, 1):
        places = list(range(size))
        job.start("--learners", size, "--silence", 2, every=25)
        everyone = job.until_together(*places, gone=[job.news(place)["pid"] for place in places])
        assert min(news["began"] for news in everyone) >= last[0]
        for fault in itertools.islice(faults, size + 1):
            harm(job, fault, chance.choice(places), places)
            now = saved(job)
            assert now[1] >= last[1], fault
            last = now
        if number < len(sizes):
            step, command = job.news(0)["step"], job.commands.pop()
            command.terminate()
            assert command.wait(PATIENCE) == 128 + signal.SIGTERM
            assert (last := saved(job))[0] >= step  # equal if a periodic save was due
    job.finish(*places)
    assert saved(job)[0] == int((job.folder / "last").read_text())
    assert "have jumped to" in job.log and "are not finite" in job.log


def test_a_newcomer_stays_at_the_step_of_its_weights_if_the_job_dies_before_it_has_newer_ones(job):
    options = ["--learners", 1, "--places", 2, "--meet", free_address()]
    job.start(*options)
    job.until_together(0)
    job.write("1.forward", "wake")  # it has the state, and warms up while the job goes on
    job.start(*options)
    job.until(lambda: not (job.folder / "1.forward").exists())
    state_step = job.news(0)["step"]
    job.until(lambda: job.news(0)["step"] > state_step + 40)
    job.order("0.do", "die when asked for weights")
    (job.folder / "wake").touch()
    job.until(lambda: "learner 1 joins the job" in job.log)
    assert int(re.search(r"learner 1 joins the job at step (\d+)", job.log)[1]) <= state_step + 20


README_SCRIPT = """
import sys, torch
import horovod_dpsgd as dpsgd
model = torch.nn.Linear(2, 2)
optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, asynchronous=True)
with optimizer.checkpointing("run", every=200):
    for interval in optimizer.intervals(20, torch.randn(20, 2), every=10):
        for step, batch in interval:
            model(batch).sum().backward()
            optimizer.step()
        with optimizer.averaged():
            if optimizer.is_first:
                {in_block}
if optimizer.is_first:
    {at_end}
"""


@pytest.mark.parametrize(
    ("in_block", "at_end", "error"),
    [
        ("torch.save(model.state_dict(), 'missing/model.pt')", "pass", "RuntimeError"),
        ("raise SystemExit('cannot save')", "pass", "SystemExit"),
        ("pass", "raise SystemExit('cannot save')", None),
    ],
)
def test_a_script_that_cannot_save_fails_the_job(loaded_python, tmp_path, in_block, at_end, error):
    (tmp_path / "train.py").write_text(README_SCRIPT.format(in_block=in_block, at_end=at_end))
    words = [loaded_python, "-m", "horovod_dpsgd.elastic", "--learners=2", "train.py"]
    options = {"cwd": tmp_path, "env": launching.environment(), "timeout": PATIENCE}
    done = subprocess.run(words, capture_output=True, text=True, check=False, **options)
    assert done.returncode == (2 if error else 1), done.stderr
    if error:
        assert f"has raised the same {error}" in done.stderr
        assert not list(tmp_path.glob("run/checkpoint-*.pt")), "a second attempt would not save the model"


def test_a_learner_that_fails_is_replaced_and_one_that_ends_early_fails_the_job(job):
    job.start("--learners", 2)
    for how in ("sys.exit(143)", "SystemExit(143)"):
        first = job.until_together(0, 1)[0]["pid"]
        job.order("0.do", how)
        job.until_together(0, 1, gone=[first])
    job.order("0.do", "sys.exit(0)")
    assert job.commands[0].wait(PATIENCE) == 2
    assert "learner 0 ended with status 0" in job.log and not list(job.folder.glob("*.result"))


def test_a_death_after_an_unannounced_exit_is_no_success(job, monkeypatch):
    monkeypatch.setenv("DPSGD_DONE", str(done := job.folder / "done"))
    job.start("--learners", 2)
    job.until_together(0, 1)
    job.order("0.do", "os._exit(0)")
    job.until(done.exists)  # the command has seen the exit
    job.until_together(1)
    job.signal(signal.SIGKILL, 1)
    assert job.commands[0].wait(PATIENCE) == 128 + signal.SIGKILL, job.log
    assert not list(job.folder.glob("*.result"))


def test_the_job_resumes_from_a_newer_checkpoint_that_comes_late(job):
    options = ["--learners", 1, "--places", 2, "--meet", free_address()]
    job.start(*options)
    running = job.until_together(0)[0]["pid"]
    optimizer, scheduler = torch.load(job.folder / "0.pt")
    own = optimizer["decentralized"]
    own["step"] = own["progress"]["batches"] = scheduler["last_epoch"] = 700_060
    torch.save([optimizer, scheduler], job.folder / "1.pt")
    job.start(*options)
    job.until(lambda: job.news(0)["step"] > 700_060)
    assert job.until_together(0, 1)[0]["pid"] == running and "ahead of the job" in job.log

    job.order("1.do", "exit(0) on SIGTERM")  # a host that is preempted does not end the job
    job.commands[1].terminate()
    step = job.until_together(0)[0]["step"]
    job.until(lambda: job.news(0)["step"] > step + 30)


SAVES_SLOWLY = """
import signal, sys, time
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM, signal.SIGUSR1})
signal.signal(signal.SIGUSR1, print)
print(flush=True)
print(signal.sigwait({signal.SIGTERM, signal.SIGUSR1}).name, flush=True)
sys.stdin.readline()
sys.exit(143)
"""


@pytest.mark.parametrize(("name", "grace"), [("SIGTERM", "0"), ("SIGUSR1", "0"), ("SIGTERM", "0.1")])
def test_signals_are_forwarded_and_a_learner_has_time_to_save(tmp_path, name, grace):
    (tmp_path / "train.py").write_text(SAVES_SLOWLY)
    words = [sys.executable, "-m", "horovod_dpsgd.elastic", "--learners", "1", "--grace", grace, tmp_path / "train.py"]
    pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
    with subprocess.Popen(words, text=True, env=launching.environment(), **pipes) as command:
        command.stdout.readline()
        command.send_signal(getattr(signal, name))
        assert command.stdout.readline().strip() == name
        command.send_signal(getattr(signal, name))
        with pytest.raises(subprocess.TimeoutExpired) if grace == "0" else nullcontext():
            command.wait(0.3 if grace == "0" else PATIENCE)
        said = command.communicate("saved\n", PATIENCE)[1]
    assert command.returncode == 143 and ("is killed" in said) == (grace != "0") and "a new learner" not in said
