"""The search for the limit of stability, on simulated ladders and on a real one, and the criterion for stable runs."""

import json
import math
import shlex
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from conftest import REPOSITORY, environment, find_program, python_with_pytorch
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.measurements import headroom_check
from benchmarks.measurements.harness.mpi import mpirun
from benchmarks.paper.launch import JobResults
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.headroom import __main__ as command
from horovod_dpsgd.headroom import answer, jobs, judgement, undo
from horovod_dpsgd.headroom.jobs import ALGORITHMS, SearchOptions
from horovod_dpsgd.headroom.judgement import of_recipe, of_script
from horovod_dpsgd.headroom.ladder import Baseline, Rung, ladder
from horovod_dpsgd.headroom.recipes import FACTS, RecipeRuns
from horovod_dpsgd.headroom.scripts import PILOT_RUN, ScriptRuns, is_warming_up
from horovod_dpsgd.headroom.search import Boundary, Search, find_boundary, helps
from horovod_dpsgd.headroom.spec import LINE, TrialSpec
from horovod_dpsgd.report.runs import Run
from horovod_dpsgd.system import launching
from horovod_dpsgd.training.config import command_recipe, recipe_file
from horovod_dpsgd.training.config.from_recipe import make_schedule
from horovod_dpsgd.training.startup import cli

SEEDS = (0, 1, 2)


class Judge:
    """Simulated runs. Seed s is stable up to rung limits[s], and the reverse for each (rung, seed) in `exceptions`.

    asked: the runs that the search has requested.
    """

    def __init__(self, *limits, exceptions=()):
        self.limits, self.exceptions, self.asked = limits, set(exceptions), set()

    def __call__(self, rung, seed):
        self.asked.add((rung, seed))
        return (rung <= self.limits[seed]) != ((rung, seed) in self.exceptions)


@pytest.mark.parametrize("limit", range(-7, 7))
def test_a_sharp_limit_is_found_wherever_it_is(limit):
    judge = Judge(limit, limit, limit)
    found = find_boundary(judge, SEEDS, -6, 6)
    assert found == Boundary(limit if limit >= -6 else None, limit + 1 if limit < 6 else None)
    assert len({rung for rung, _ in judge.asked}) <= 6  # of 13 rungs


def test_where_seeds_disagree_the_limit_is_a_range():
    assert find_boundary(Judge(1, 3, 2), SEEDS, -6, 6) == Boundary(1, 4)
    assert find_boundary(Judge(3, 1, 2), SEEDS, -6, 6) == Boundary(1, 4)
    assert find_boundary(Judge(6, 0, -9), SEEDS, -6, 6) == Boundary(None, None)


def test_a_seed_that_fails_out_of_turn_widens_the_range():
    at_start = Judge(2, 2, 2, exceptions=[(0, 0)])  # the search begins at this run
    assert find_boundary(at_start, SEEDS, -6, 6) == Boundary(-1, 3)
    beyond = Judge(0, 0, 0, exceptions=[(1, 1), (2, 2)])  # stable although they are above the limit
    assert find_boundary(beyond, SEEDS, -6, 6) == Boundary(0, 3)


@given(st.sets(st.tuples(st.integers(-4, 4), st.integers(0, 2))), st.integers(0, 4), st.integers(0, 4))
def test_whatever_the_outcomes_the_ends_are_what_they_are_said_to_be(stable_runs, down, up):
    """Stability may end more than once on a ladder.

    All rungs between the two ends must have been tried, and no run beyond them may contradict them.
    """
    asked = {}

    def judge(rung, seed):
        assert -down <= rung <= up
        return asked.setdefault((rung, seed), (rung, seed) in stable_runs)

    found = find_boundary(judge, SEEDS, -down, up)
    low, high = -down - 1 if found.stable is None else found.stable, up + 1 if found.fails is None else found.fails
    assert low < high
    assert found.stable is None or all(asked[low, seed] for seed in SEEDS)
    assert found.fails is None or not any(asked[high, seed] for seed in SEEDS)
    assert all((rung, seed) in asked for rung in range(low + 1, high) for seed in SEEDS)
    assert all(is_good for (rung, _), is_good in asked.items() if rung < low)
    assert not any(is_good for (rung, _), is_good in asked.items() if rung > high)


@pytest.mark.mpi
def test_any_script_is_judged(headroom, loaded_python, monkeypatch, tmp_path, capsys):
    """The rate that it has learns, and one a million times as large does not."""
    monkeypatch.setattr(sys, "executable", loaded_python)
    options = ("--steps", 40, "--seeds", 1, "--factor", 1e6, "--rungs", 1)
    script = (find_program("tried_script.py"), "--", "0.125", "wrapped")
    assert headroom("--launcher", shlex.join(mpirun(2)), *options, *script) == 0
    said = " ".join(capsys.readouterr().out.split())
    assert "0.125 (125000 fails) 0.125 (125000 fails)" in said
    assert "SSGD's gradients were sent after the backward pass" in said, "nothing overlaps there"
    written = json.loads((tmp_path / "runs/headroom/headroom.json").read_text())
    assert written["learners"] == 2 and written["speed"] is None and abs(written["loss_change"]) < 0.5


SAVES = """
import os, shutil, torch
from pathlib import Path
from safetensors.torch import save_file
import horovod_dpsgd as dpsgd

assert Path("model.pt").read_text() == "model.pt" and not Path("new").exists(), "each trial finds the user's files"
Path("download").touch()
model = torch.nn.Linear(2, 1)
optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model)
for step in range(30):
    optimizer.zero_grad()
    model(torch.ones(2)).square().sum().backward()
    optimizer.step()
    if step == 2:
        torch.save(model.state_dict(), "model.pt")  # by both learners at once
    if step == 2 and dpsgd.rank() == 0:
        save_file(model.state_dict(), Path("best").absolute())
        print("a line", file=open("log", "a"))
        shutil.rmtree("old")
        os.mkdir("draft")
        Path("draft/state").write_text("new")
        shutil.copy("draft/state", "draft/copy")
        os.replace("draft/copy", "replaced")
        os.rename("draft", "new")
        os.rename("moved", "new/moved")
"""


@pytest.mark.mpi
def test_trials_of_a_shell_script_leave_the_users_files_as_they_were(loaded_python, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)

    def contents():
        paths = (path for path in tmp_path.rglob("*") if "runs" not in path.relative_to(tmp_path).parts)
        return {path.name: (path.is_symlink(), path.is_file() and path.read_bytes()) for path in paths}

    for name in ("model.pt", "log", "replaced", "linked", "old/deep/state", "moved/weights"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(name)
    (tmp_path / "best").symlink_to("linked")
    (tmp_path / "train.py").write_text(SAVES)
    (tmp_path / "job.sh").write_text(f"#!/bin/sh\nTESTS_REIMPORT=1 exec {loaded_python} train.py\n")
    before = contents()
    runs = ScriptRuns(SearchOptions("job.sh", (), f"{shlex.join(mpirun(2))} sh", tmp_path / "runs", steps=10))
    runs.prepare()
    assert runs.facts == {"learners": 2, "lr": 0.1} and len(runs.outcome(*PILOT_RUN).losses) == 10
    assert contents() == before | {"download": (False, b"")}


def test_a_user_at_a_terminal_is_asked_before_a_shell_script_runs(headroom, monkeypatch, tmp_path):
    (tmp_path / "job.sh").write_text("echo started > log")
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(isatty=lambda: True, readline=lambda: "\n"))
    with pytest.raises(SystemExit):
        headroom("--launcher", "sh", "job.sh")
    assert [path.name for path in tmp_path.iterdir()] == ["job.sh"]


def test_originals_that_a_killed_search_has_left_are_kept(tmp_path):
    original = tmp_path / undo.JOURNAL / "entry" / undo.ORIGINAL
    original.parent.mkdir(parents=True)
    original.write_text("trained")
    with pytest.raises(UserError, match="an earlier run was not undone"), undo.afterwards(tmp_path):
        pass
    assert original.read_text() == "trained"


def test_an_installed_package_leaves_the_python_path_alone(monkeypatch, tmp_path):
    monkeypatch.setenv("PYTHONPATH", "mine")
    assert launching.environment()["PYTHONPATH"] == f"{REPOSITORY}:mine"
    monkeypatch.setattr(launching, "ROOT", tmp_path)
    assert launching.environment()["PYTHONPATH"] == "mine"


@pytest.mark.mpi
def test_a_failing_script_shows_its_traceback(headroom, loaded_python, capsys, tmp_path):
    torchrun = f"{loaded_python} -m torch.distributed.run --standalone --nproc-per-node 2 --no-python {loaded_python}"
    with pytest.raises(SystemExit):
        headroom("--launcher", torchrun, find_program("tried_script.py"), "--", "0.125", "fails")
    first, place, *_, error, _ = capsys.readouterr().err.splitlines()
    assert first.startswith("Traceback") and "tried_script.py" in place and error == "KeyError: 'no such label'"
    (log,) = tmp_path.glob("runs/headroom/*.log")
    assert "ChildFailedError" in log.read_text() and "ChildFailedError" not in jobs.last_lines(log)


# ---- the criterion for stable runs ----


def run(losses, diverged=False, heldout=1.0, seed=0):
    """A run that logged these training losses, one every five steps. The loss at chance is ln 10."""
    metrics = [{"step": 5 * (number + 1), "train_loss": loss} for number, loss in enumerate(losses)]
    result = {
        "steps": 5 * len(losses),
        "diverged": diverged,
        "heldout": {"loss": heldout, "error_percent": 50.0},
        "seed": seed,
    }
    return Run(Path(), result | {"chance_loss": math.log(10)}, metrics)


def end_loss(run):
    return of_recipe(run).end_loss


def is_stable(run, rung, seen):
    others = {at: dict(enumerate(map(of_recipe, runs))) for at, runs in seen.items()}
    return judgement.is_stable(of_recipe(run), rung, others)


def test_the_end_loss_is_the_median_of_the_last_fifth():
    assert end_loss(run([2.3] * 12 + [0.5, 300.0, 0.4])) == 0.5
    assert end_loss(run([2.3, 2.0, 1.5, None])) == math.inf
    assert end_loss(run([0.1] * 5, diverged=True)) == end_loss(run([0.1] * 5, heldout=None)) == math.inf


def test_a_run_that_has_learnt_nothing_is_not_stable():
    assert not is_stable(run([2.27] * 5), 0, {})
    assert is_stable(run([2.2] * 5), 0, {})


def test_a_run_is_to_learn_half_as_much_as_easier_ones_did():
    collapsed = run([2.0] * 5)
    assert not is_stable(collapsed, 0, {-1: [run([1.0] * 5)], 0: [collapsed]})
    assert not is_stable(collapsed, 0, {0: [collapsed, run([1.0] * 5)]})  # another seed
    assert is_stable(collapsed, 0, {0: [collapsed], 1: [run([1.0] * 5)]})  # harder rungs do not count
    assert is_stable(collapsed, 0, {-1: [run([math.nan] * 5)], 0: [collapsed]})


def test_one_lucky_run_does_not_make_the_others_unstable():
    slow, lucky = run([2.0] * 5), run([1.0] * 5)
    assert is_stable(slow, 0, {-1: [slow, lucky, slow], 0: [slow]})
    assert not is_stable(slow, 0, {-1: [lucky, lucky, slow], 0: [slow]})


@pytest.mark.parametrize(
    ("ssgd", "dpsgd", "answer"),
    [
        (Boundary(0, 1), Boundary(1, 2), "yes"),
        (Boundary(None, -6), Boundary(-3, -1), "yes"),
        (Boundary(0, 2), Boundary(1, 2), "perhaps"),
        (Boundary(0, 1), Boundary(0, None), "perhaps"),
        (Boundary(0, 1), Boundary(0, 1), "no"),
        (Boundary(None, None), Boundary(None, None), "no"),
        (Boundary(2, 3), Boundary(0, 1), "hurts"),
    ],
)
def test_would_dpsgd_help(ssgd, dpsgd, answer):
    assert helps(ssgd, dpsgd) == answer


def test_full_runs_that_end_otherwise_are_misses(monkeypatch, tmp_path):
    """The probe finds SSGD stable up to rung 0, and DPSGD up to rung 1. Full runs of both are stable up to rung 1.

    The exception is seed 1 of DPSGD at rung 1: it learns less than half as much as the run at rung -1.
    """
    found = {"ssgd": Boundary(0, 1), "dpsgd": Boundary(1, 2)}
    rungs = {rung: Rung(2.0**rung, ("--lr", str(2**rung))) for rung in range(-1, 3)}

    def search(runs):
        runs.ladder, runs.values, runs.seeds = rungs, {at: rung.value for at, rung in rungs.items()}, [0, 1]
        return SimpleNamespace(boundaries=found)

    def full(jobs, _place):
        ends = {"lr0.5": 1.0, "lr4": 2.3, "dpsgd-lr2-seed1": 1.8}
        return JobResults(
            [run([2.0, 1.6, next((e for part, e in ends.items() if part in job.name), 1.6)]) for job in jobs]
        )

    monkeypatch.setattr(headroom_check, "Search", search)
    monkeypatch.setattr(answer, "give", lambda _search: None)
    monkeypatch.setattr(headroom_check, "run_all", full)
    rows = headroom_check.check("cifar10-cpu", "DIR", tmp_path, 2)
    assert [[row[1], row[2], row[3], row[4], row[6]] for row in rows] == [
        ["1", "SSGD", "stable", "2 of 2", "hit"],
        ["2", "SSGD", "fails", "2 of 2", "miss"],
        ["4", "SSGD", "fails", "0 of 2", "hit"],
        ["1", "DPSGD", "stable", "2 of 2", "hit"],
        ["2", "DPSGD", "stable", "1 of 2", "miss"],
        ["4", "DPSGD", "fails", "0 of 2", "hit"],
    ]


# ---- scripts without a recipe ----


class Script:
    """Stands for `jobs.run`: a script that learns faster at larger rates, up to a limit of its own for each algorithm.

    length: how many steps it takes. warmup: steps until it learns. seconds: of a step by DPSGD. Beyond the limit it
    fails after ten steps.
    """

    def __init__(self, ssgd, dpsgd, length=1000, warmup=0, seconds=0.01):
        self.limits, self.length, self.warmup = {"ssgd": ssgd, "dpsgd": dpsgd}, length, warmup
        self.seconds = {"ssgd": 2 * seconds, "dpsgd": seconds}
        self.runs = []

    def __call__(self, _command, log, variables):
        algo, spec = variables["DPSGD_ALGO"], TrialSpec(**json.loads(variables["DPSGD_TRIAL"]))
        self.runs.append((algo, spec.scale, spec.seed, spec.steps))
        fails = spec.scale > self.limits[algo]
        steps = min(spec.steps, self.length, 10 if fails else 1000)
        losses = [2 * math.exp(-0.02 * spec.scale * max(0, step - self.warmup)) for step in range(steps)]
        known = {
            "learners": 2,
            "overlapped": True,
            "joins": False,
            "losses": losses,
            "rates": [0.1] * steps,
        }
        if steps == spec.steps:
            spec.report("record", json.dumps(known | {"step_seconds": self.seconds[algo]}))
        else:
            known["losses"] += [None] * fails
            spec.report("record-1", json.dumps(known))
        banner = "E1 torch/distributed/elastic/multiprocessing/api.py:9] failed\n===\n"
        log.write_text(f"Epoch 0\nLoss is nan, stopping training\n\n{banner}")
        return int(fails)


@pytest.fixture
def ask(headroom, monkeypatch, tmp_path, capsys):
    """ask(script, words...): the words that `headroom` prints about a simulated script, and headroom.json."""
    (tmp_path / "train.py").write_text("")

    def ask(script, *words):
        monkeypatch.setattr(jobs, "run", script)
        assert headroom("--launcher", "torchrun", *words, "train.py") == 0
        said = " ".join(capsys.readouterr().out.split())
        return said, json.loads((tmp_path / "runs/headroom/headroom.json").read_text())

    return ask


def test_the_limits_of_any_script_are_found_and_found_again(ask):
    script = Script(ssgd=2, dpsgd=8)
    said, written = ask(script)
    assert "0.2 (0.4 fails) 0.8 (1.6 fails)" in said and "50 100" in said and "Try DPSGD if you want a larger" in said
    assert written["advice"] == "try" and written["speed"] == 2
    assert {steps for *_, steps in script.runs} == {100} and {seed for _, _, seed, _ in script.runs} == {0, 1, 2}
    assert len(set(script.runs)) == len(script.runs)
    made = len(script.runs)
    assert ask(script)[1] == written and len(script.runs) == made


@pytest.mark.parametrize(("seconds", "steps"), [(0.01, 400), (0.2, 200), (1.0, 100)])
def test_runs_are_as_long_as_a_script_needs_if_that_takes_no_minute(ask, seconds, steps):
    slow = Script(ssgd=1, dpsgd=1, warmup=150, seconds=seconds)
    ask(slow, "--quick")
    assert [run[-1] for run in slow.runs][-1] == steps


def test_runs_last_no_longer_than_the_script(ask):
    short = Script(ssgd=0.5, dpsgd=1, length=60)
    said, written = ask(short, "--quick")
    assert [steps for *_, steps in short.runs][:3] == [100, 60, 60]
    assert written["advice"] == "take" and "it trains, and SSGD does not" in said
    assert 'SSGD stopped with "Loss is nan, stopping training"' in said
    assert written["algorithms"]["ssgd"]["rungs"][-1]["gave_up"] == ["Loss is nan, stopping training"]


@pytest.mark.parametrize(
    ("script", "complaint"),
    [
        (Script(1, 1, length=0), LINE),
        (Script(1, 1, length=12), "the script ends after 12 steps"),
    ],
)
def test_scripts_that_cannot_be_judged(ask, capsys, tmp_path, script, complaint):
    with pytest.raises(SystemExit):
        ask(script)
    assert complaint in capsys.readouterr().err
    (tmp_path / "train.py").write_text("# mended")
    assert ask(Script(1, 1), "--quick")[1]["steps"] == 100, "the same folder will do"


@pytest.mark.parametrize(
    ("code", "has_recipe"),
    [
        ("from horovod_dpsgd.training import main as go\ngo()", True),
        ("from horovod_dpsgd import training\ntraining.main()", True),
        ("from horovod_dpsgd.training import *\nmain()", True),
        ("import horovod_dpsgd.training\nhorovod_dpsgd.training.main()", True),
        ("from horovod_dpsgd.training.startup import cli\ncli.main()", True),
        ("import horovod_dpsgd.training as loop\nloop.main()", True),
        ('"""Unlike horovod_dpsgd.training.main()."""\nmain()', False),
        ("from horovod_dpsgd.training import schedules\nmain(schedules)", False),
    ],
)
def test_the_code_tells_whether_a_script_has_a_recipe(code, has_recipe, tmp_path):
    (tmp_path / "train.py").write_text(code)
    assert command.has_recipe(tmp_path / "train.py") == has_recipe


def test_a_warm_up_is_over_when_the_rate_falls():
    assert is_warming_up([0.1, 0.2, 0.3, 0.4])
    assert not is_warming_up([0.1, 0.2, 0.4, 0.3]) and not is_warming_up([0.1, 0.4, 0.4, 0.4])


@pytest.mark.parametrize(
    ("seen", "verdict"),
    [
        (answer.Findings("no", True, (True, True)), "leave"),
        (answer.Findings("no", True, (True, True), speed=1.3), "take"),
        (answer.Findings("no", True, (True, True), speed=1.3, loss=0.1), "try"),
        (answer.Findings("no", True, (True, True), loss=-0.1), "try"),
        (answer.Findings("perhaps", True, (True, True)), "try"),
        (answer.Findings("hurts", True, (True, False), speed=1.3), "leave"),
        (answer.Findings("yes", True, (False, False)), "try"),
        (answer.Findings("no", False, (False, False)), "try"),
    ],
)
def test_the_advice_follows_from_the_numbers(seen, verdict):
    assert answer.advice(seen)[0] == verdict


def test_losses_are_compared_step_by_step():
    noise = [math.sin(7 * step) for step in range(100)]  # of the batches, which are the same

    def outcome(shift, seed=0):
        return {seed: of_script([4 + each + shift for each in noise])}

    assert answer.change(outcome(0), outcome(0.2)) == pytest.approx(0.05, rel=0.1)
    assert answer.change(outcome(0), outcome(0)) == 0
    assert answer.change(outcome(0), outcome(0.2, seed=1)) == 0, "other batches"


# ---- ladders ----


# Settings for batch 512: an epoch has 19 steps, and the peak rate is 0.4
BATCH_512 = {"batch_size": 512, "base_batch_size": 16, "base_lr": 0.0125, "warmup_from": 0.0125, "warmup_epochs": 1}


@pytest.fixture
def pilot():
    """A short run of cifar10-cpu at batch 512, with 10,000 images, 16 learners and an epoch of warm-up."""
    config = recipe_file.load("cifar10-cpu", REPOSITORY / "benchmarks/cv/recipes", BATCH_512).model_dump(mode="json")
    result = dict.fromkeys(FACTS) | {"config": config, "learners": 16, "steps": 3, "epochs": 3 / 19}
    return SimpleNamespace(result=result, ranks=16)


@pytest.fixture
def recipe(pilot):
    return Baseline(pilot)


def values(rungs):
    return [rungs[number].value for number in sorted(rungs)]


def test_ladders_end_where_their_values_do(recipe):
    assert (recipe.warmup, recipe.samples) == (19, 19 * 512)
    assert values(ladder("lr", recipe, 119, 2, 2)) == [0.1, 0.2, 0.4, 0.8, 1.6]
    assert values(ladder("batch", recipe, 119, 4, 6)) == [128, 512, 2048, 8192]  # not 32: a warm-up of 304 steps
    assert values(ladder("warmup", recipe, 119, 2, 6)) == [76, 38, 19, 10, 5, 2, 1]


def test_rungs_that_round_to_the_same_are_one(recipe):
    batches = ladder("batch", recipe, 119, 1.1, 20)
    assert sorted(batches) == list(range(min(batches), max(batches) + 1))
    assert values(batches)[:4] == [128, 144, 160, 176]  # 122.6 and 134.8 are both rounded to 128
    recipe.warmup = 2
    warmups = ladder("warmup", recipe, 119, 1.25, 6)
    assert {number: rung.value for number, rung in warmups.items()} == {-5: 8, -4: 6, -3: 5, -2: 4, -1: 3, 0: 2, 1: 1}


@pytest.mark.parametrize("over", answer.PHRASES)
@pytest.mark.parametrize("algo", ALGORITHMS)
def test_every_command_is_one_that_training_takes(over, algo, recipe, tmp_path):
    given = {"compression": "bfloat16", "decay": "cosine", "decay_epochs": [], "epochs": 8, "diagnostics": True}
    pilot = recipe_file.load("cifar10-cpu", REPOSITORY / "benchmarks/cv/recipes", BATCH_512 | given)
    (tmp_path / "pilot").mkdir()
    (tmp_path / "pilot/config.yaml").write_text(pilot.text())
    options = SearchOptions("train.py", (), "mpirun -np 16", tmp_path)
    for rung in ladder(over, recipe, 119, 2, 6).values():
        words = RecipeRuns(options).command("name", algo, rung.argv, 3, 119)
        parsed = cli.parser("", "").parse_args(words[words.index("train.py") + 1 :])
        parsed.resume = None  # the run to resume does not exist
        asked = command_recipe.read_recipe(parsed, tmp_path, "")
        schedule = make_schedule(asked, 10_000)
        assert (asked.algo, asked.seed, asked.total_steps(10_000)) == (algo, 3, 119)
        assert asked.compression == ("bfloat16" if algo == "dpsgd" else "none")
        assert schedule(118) == asked.lr and not asked.diagnostics
        value = {"lr": asked.lr, "batch": asked.batch_size, "warmup": asked.warmup_steps(10_000)}[over]
        assert value == pytest.approx(rung.value)


@pytest.mark.parametrize("rescales", [False, True])
def test_a_continued_search_rescales_as_its_earlier_runs_did(tmp_path, rescales):
    earlier = tmp_path / "runs/dpsgd-lr0.1-seed0"
    earlier.mkdir(parents=True)
    (earlier / "config.yaml").write_text(f"format: 25\nrescale_updates: {rescales}")
    runs = RecipeRuns(SearchOptions(str(tmp_path / "train.py"), (), "", tmp_path / "runs"))
    assert ("--set=rescale_updates=true" in runs.command("name", "dpsgd", (), 0, 10)) == rescales


def test_trials_name_the_model_file_of_the_pilot(pilot, tmp_path, monkeypatch):
    pilot.result["model"] = "my #1/net.py:make"
    monkeypatch.setattr(RecipeRuns, "_run", lambda *_: pilot)
    runs = RecipeRuns(SearchOptions(str(tmp_path / "train.py"), (), "", tmp_path / "runs"))
    runs.prepare()
    assert '--set=model="my #1/net.py:make"' in runs.command("name", "ssgd", (), 0, 10)


def test_a_run_that_learns_more_than_those_before_has_the_limit_searched_again(pilot, tmp_path, monkeypatch):
    """At twice the rate seed 0 counts as stable, until seed 1 learns much more there."""

    def make(_probe, name, _command):
        loss = 1.0 if name.endswith("-lr0.8-seed1") else 2.0
        return pilot if name == "pilot" else run([loss] * 5, seed=int(name[-1]))

    monkeypatch.setattr(RecipeRuns, "_run", make)
    probe = Search(RecipeRuns(SearchOptions("train.py", (), "", tmp_path, seeds=2, rungs=1)))
    assert probe.boundaries == dict.fromkeys(ALGORITHMS, Boundary(0, None))


# ---- the command ----


@pytest.fixture
def headroom(tmp_path, monkeypatch):
    """headroom(words...): runs `python -m horovod_dpsgd.headroom words...` in `tmp_path` and returns its status."""
    monkeypatch.chdir(tmp_path)

    def run(*words):
        monkeypatch.setattr(sys, "argv", ["headroom", *map(str, words)])
        return command.main()

    return run


TRAIN = REPOSITORY / "benchmarks/cv/train.py"


def test_commands_are_printed_and_nothing_is_written(tmp_path):
    words = ["--launcher", "srun -n 4", "--dry-run", str(TRAIN), "--", "--recipe", "mnist"]
    program = [python_with_pytorch(), "-m", "horovod_dpsgd.headroom", *words]
    done = subprocess.run(program, capture_output=True, text=True, env=environment(), check=True, cwd=tmp_path)
    lines = done.stdout.splitlines()
    assert not list(tmp_path.iterdir())
    assert [line.startswith("srun -n 4 ") for line in lines] == [True, False, True, True]
    assert f"{TRAIN} --recipe mnist --algo dpsgd --max-steps 3 " in lines[0]
    assert "--algo ssgd " in lines[2] and "--lr VALUE --seed SEED --max-steps STEPS" in lines[3]


@pytest.mark.parametrize(
    ("words", "complaint"),
    [
        (["--seeds", "0", TRAIN], "--seeds 0"),
        (["--factor", "1", TRAIN], "--factor 1"),
        (["nothing.py"], "nothing.py: no such script"),
        ([TRAIN, "--lr", "1"], "--lr 1. Those of the script come after --"),
        (["--launcher", "no-such-launcher", TRAIN], "no-such-launcher cannot be started"),
        (["--launcher", "", TRAIN, "--", "--recipe", "nothing"], "recipe 'nothing' cannot be read"),
    ],
)
def test_what_is_wrong_is_said(words, complaint, headroom, capsys, loaded_python, monkeypatch):
    monkeypatch.setattr("sys.executable", loaded_python)
    with pytest.raises(SystemExit) as ended:
        headroom("--launcher", "", *words)
    assert ended.value.code == 2
    said = capsys.readouterr().err
    assert complaint in said and "Traceback" not in said


def test_what_a_failed_run_said_last_is_shown_as_it_is(headroom, capsys):
    with pytest.raises(SystemExit) as ended:
        headroom("--launcher", "sh -c 'echo one; echo two; exit 3'", TRAIN)
    assert ended.value.code == 2
    *said, reason = capsys.readouterr().err.splitlines()
    assert said == ["one", "two"]
    assert "a run ended with status 3; its whole output is in " in reason


@pytest.mark.mpi
def test_a_real_ladder(loaded_python, monkeypatch, tmp_path, capsys):
    """The ladder has a rate that learns, and one a million times as large. A second probe uses the same runs."""
    monkeypatch.setattr(sys, "executable", loaded_python)
    settings = ("model_options.hidden=[300]", "model_options.standardize=true", "momentum=0.9")
    words = [word for setting in settings for word in ("--set", setting)]
    arguments = ("--synthetic", "--lr", "0.03", "--batch-size", "400", *words)
    options = SearchOptions(
        str(TRAIN), arguments, shlex.join(mpirun(2)), tmp_path / "probe", steps=40, seeds=1, factor=1e6, rungs=1
    )
    probe = Search(RecipeRuns(options))
    assert probe.boundaries == dict.fromkeys(ALGORITHMS, Boundary(0, 1))
    answer.give(probe)
    written = json.loads((options.output / answer.HEADROOM).read_text())
    assert written["dpsgd_helps"] == "no" and written["learners"] == 2
    assert [written["algorithms"]["dpsgd"][key] for key in ("stable", "fails")] == [0.03, 3e4]
    assert [rung["stable"] for rung in written["algorithms"]["dpsgd"]["rungs"]] == [[True], [False]]
    assert capsys.readouterr().out.count("0.03 (30000 fails)") == 2
    assert not list(options.output.glob("*/checkpoints"))

    again = Search(RecipeRuns(options))
    assert again.boundaries == probe.boundaries and not again.runs.seconds[1:], "only the pilot"
    with pytest.raises(UserError, match="give another --output"):
        Search(RecipeRuns(SearchOptions(str(TRAIN), ("--synthetic",), options.launcher, options.output, steps=40)))
