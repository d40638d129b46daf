"""One recipe in all three kinds of job, and what the loop keeps and prints."""

import json
import os
import re
import runpy
import shutil
import subprocess
from contextlib import closing

import pytest
import torch
from conftest import HUNG, environment, error_line, find_program, run, slow

from horovod_dpsgd.elastic.__main__ import free_address
from horovod_dpsgd.errors import DataError, ModelError, UserError
from horovod_dpsgd.job import signals
from horovod_dpsgd.job.signals import Requests
from horovod_dpsgd.script.checkpoints.folder import CheckpointFolder
from horovod_dpsgd.training import Score, Task
from horovod_dpsgd.training.config import recipe_file
from horovod_dpsgd.training.loop import Trainer
from horovod_dpsgd.training.storage import run_folder
from horovod_dpsgd.training.storage.checkpoints import checkpoint
from horovod_dpsgd.training.storage.checkpoints.manifest import folders, step_of
from horovod_dpsgd.training.storage.checkpoints.search import Found
from horovod_dpsgd.training.storage.export import saved_model
from horovod_dpsgd.training.storage.run_folder import read_result

PROGRAM = find_program("overfits.py")
Overfits = runpy.run_path(str(PROGRAM))["Overfits"]


def weight_after(steps):
    return 4 * (1 - 0.97**steps)


def weight_of(*places, **which):
    return saved_model.load(list(places), **which).weights["weight"].item()


def checkpoints(folder):
    return list(folder.glob("checkpoints/[!.]*"))


@pytest.fixture(params=["lockstep", "shared counter", "elastic"])
def job(request, mpirun, loaded_python):
    def start(*words, status=0):
        if request.param == "elastic":
            launcher = [loaded_python, "-m", "horovod_dpsgd.elastic", "--max-restarts=0", "--learners=2"]
            return run([*launcher, str(PROGRAM), *map(str, words)], HUNG, status)
        algo = "dpsgd" if request.param == "lockstep" else "adpsgd"
        return mpirun(2, PROGRAM, "--algo", algo, *words, status=status)

    start.tolerance = 0.2 if request.param == "shared counter" else 1e-5  # its gradients may be stale
    return start


@pytest.mark.mpi
def test_every_kind_of_job_logs_evaluates_saves_and_resumes_alike(job, tmp_path):
    first, second = tmp_path / "first", tmp_path / "second"
    printed = job("--checkpoint-every=5", "--keep=4", "--output", first).stdout
    metrics = list(map(json.loads, (first / "metrics.jsonl").read_text().splitlines()))
    losses = {line["step"]: line["heldout_loss"] for line in metrics if "heldout_loss" in line}
    assert list(losses) == [10, 20, 30]
    assert re.findall(r"held-out loss ([\d.]+), top-1", printed) == [f"{loss:.4f}" for loss in losses.values()]
    assert [line["step"] for line in metrics if "train_loss" in line] == [5, 10, 15, 20, 25, 30]
    assert "device cpu" in printed.splitlines()[0] and f"--output {first} --resume" in printed
    assert len(checkpoints(first)) == 4
    assert len(read_result(first)["heldout_by_learner"]["error_percent"]) == 2

    assert "beyond the 20 steps" in refused_shorter(job, first)
    printed = job("--resume", "--max-steps=40", "--keep=1", "--set=eval_own=false", "--output", first).stdout
    result = read_result(first)
    assert "resuming after step 30" in printed and len(checkpoints(first)) == 1
    assert result["heldout_by_learner"] is None
    assert (result["best"]["step"], result["best"]["loss"]) == (10, losses[10])
    assert (weight_of(first, best=True) - 1) ** 2 == pytest.approx(losses[10], rel=1e-4)
    assert weight_of(first) == pytest.approx(weight_after(40), rel=job.tolerance)

    again = ["--init-from", first / "best.pt", "--max-steps=10", "--output", second]
    again += ["--checkpoint-every=0", "--set=checkpoint_at_end=false"]
    job(*again)
    assert read_result(second)["steps"] == 10 and not checkpoints(second)
    assert weight_of(second, best=True) == pytest.approx(weight_after(20), rel=job.tolerance)


@pytest.mark.mpi
def test_every_kind_of_job_averages_learners_whose_data_differ(job, tmp_path, monkeypatch):
    """Alone they would end at 3 and 5. Together they cannot both fit their data."""
    monkeypatch.setenv("SPREAD", "1")
    job("--max-steps=80", "--eval-every=0", "--output", tmp_path)
    metrics = map(json.loads, (tmp_path / "metrics.jsonl").read_text().splitlines())
    losses = [line["train_loss"] for line in metrics if "train_loss" in line]
    distance = read_result(tmp_path)["consensus_distance"]  # which an elastic job does not measure
    assert losses[-1] > 0.3 if distance is None else distance < 0.3
    seconds = read_result(tmp_path)["time_split"]
    assert len(seconds) == 5 and min(seconds.values()) > 0


def refused_shorter(job, folder):
    (folder / "result.json").unlink()  # as after an interruption
    return job("--resume", "--max-steps=20", "--output", folder, status=2).stderr


@pytest.mark.mpi
def test_every_kind_of_job_saves_by_the_clock(job, tmp_path):
    job("--checkpoint-every=0", "--checkpoint-minutes=1e-9", "--keep=0", "--output", tmp_path)
    assert len(checkpoints(tmp_path)) > 2


@pytest.mark.mpi
def test_all_ranks_of_a_learner_start_from_the_earlier_run(loaded_python, train, tmp_path):
    launcher = [loaded_python, "-m", "horovod_dpsgd.elastic", "--learners=1", "--ranks-per-learner=2"]
    run([*launcher, str(PROGRAM), f"--init-from={train('first')}", f"--output={tmp_path}/next"], HUNG, 0)
    assert weight_of(tmp_path / "next") == pytest.approx(weight_after(60), rel=1e-5)


@pytest.mark.mpi
def test_an_elastic_job_refuses_a_host_with_other_code(loaded_python, tmp_path):
    (tmp_path / "other.py").write_text(PROGRAM.read_text().replace("- 4)", "- 5)"))
    shutil.copy(PROGRAM.with_suffix(".yaml"), tmp_path)
    words = [loaded_python, "-m", "horovod_dpsgd.elastic", "--learners=1", "--places=2", "--min-learners=2"]
    words += [f"--meet={free_address()}", "--job=one"]
    first = subprocess.Popen([*words, "--first-place=0", PROGRAM, "--output", tmp_path / "a"], env=environment())
    refused = run([*words, "--first-place=1", str(tmp_path / "other.py"), f"--output={tmp_path}/b"], HUNG, 2)
    assert first.wait(HUNG) == 0 and "the code of __main__ of learner 1 is not that of the job" in refused.stderr


@pytest.mark.mpi
def test_the_hosts_of_an_elastic_job_agree_on_its_length_and_intervals(loaded_python, tmp_path):
    words = [loaded_python, "-m", "horovod_dpsgd.elastic", "--learners=1", "--places=2", "--min-learners=2"]
    words += [f"--meet={free_address()}", "--job=one", "--max-restarts=0"]
    command = [*words, "--first-place=0", PROGRAM, "--set=task=chat", "--output", tmp_path / "a"]
    first = subprocess.Popen(command, env=environment(), stderr=subprocess.PIPE, text=True)
    other = ["--max-steps=90", "--set=eval_every=7", "--checkpoint-every=20", f"--output={tmp_path}/b"]
    other += ["--set=task=chat", "--set=data_options.whole_answers=false"]  # as in a run that the first host lacks
    warnings = run([*words, "--first-place=1", str(PROGRAM), *other], HUNG, 0).stderr
    warnings += first.communicate(timeout=HUNG)[1]
    assert first.returncode == 0, warnings
    (steps,) = map(int, re.findall(r"uses the job's max_steps (\d+)", warnings))  # either host may be the earlier one
    for folder in (tmp_path / "a", tmp_path / "b"):
        assert read_result(folder)["steps"] == steps
        assert read_result(folder)["config"]["data_options"] == {"whole_answers": False}
        assert weight_of(folder) == pytest.approx(weight_after(steps), rel=1e-5)


@pytest.fixture
def train(learners, tmp_path):
    """Trains one learner in this process, and returns its run folder. An existing run is resumed."""

    def train(name, task=None, **keys):
        (folder := tmp_path / name).mkdir(exist_ok=True)
        recipe = recipe_file.load("overfits", PROGRAM.parent, keys)
        newest = checkpoint.newest(folder / "checkpoints", print)
        with closing(Trainer(recipe, task or Overfits(), learners, folder, newest and Found(newest))) as trainer:
            trainer.train()
        return folder

    return train


@pytest.mark.parametrize(("keep", "steps"), [(0, [26, 13]), (1, [26])])
def test_the_default_clock_adds_one_checkpoint_to_those_that_were_asked_for(train, monkeypatch, keep, steps):
    monkeypatch.setattr(Requests, "is_overdue", lambda _: True)
    monkeypatch.setattr(signals, "ROUND_SECONDS", 0)  # every third step then follows a request
    folder = train("run", checkpoint_minutes="auto", checkpoint_every=13, checkpoint_at_end=False, keep=keep)
    assert list(map(step_of, folders(folder / "checkpoints"))) == [30, *steps]
    train("run", checkpoint_minutes="auto", max_steps=36, checkpoint_every=13, checkpoint_at_end=False, keep=keep)
    assert list(map(step_of, folders(folder / "checkpoints"))) == [36, *steps]


@pytest.mark.mpi
@pytest.mark.parametrize("local", [False, slow(True)])
def test_the_default_clock_of_an_elastic_job_displaces_no_checkpoint(loaded_python, tmp_path, local):
    hurried = "from horovod_dpsgd.job.signals import Requests\nRequests.is_overdue = lambda _: True\n"
    (tmp_path / "train.py").write_text(hurried + PROGRAM.read_text())
    shutil.copy(PROGRAM.with_suffix(".yaml"), tmp_path)
    words = ["--checkpoint-every=11", "--keep=2", "--set=checkpoint_at_end=false", f"--set=local_checkpoints={local}"]
    launcher = [loaded_python, "-m", "horovod_dpsgd.elastic", "--learners=2"]
    run([*launcher, f"{tmp_path}/train.py", *words, f"--output={tmp_path}"], HUNG, 0)
    assert sorted({torch.load(path)["step"] for path in checkpoints(tmp_path)})[:-1] == [11, 22]


@pytest.mark.parametrize(("keep", "counts"), [(0, [1, 2, 3, 4]), (1, [4]), (3, [2, 3, 4])])
def test_local_checkpoints_obey_keep(tmp_path, keep, counts):
    folder = CheckpointFolder(tmp_path, "job", keep=keep)
    paths = {count: folder.save_local({"step": count}, count) for count in range(1, 5)}
    assert [count for count, path in paths.items() if path.exists()] == counts


def test_a_best_model_that_is_newer_than_the_checkpoint_stays(train):
    train("run", max_steps=12, checkpoint_every=7, checkpoint_at_end=False)
    folder = train("run", eval_every=0)
    assert read_result(folder)["best"]["step"] == 10
    assert weight_of(folder, best=True) == pytest.approx(weight_after(10))


def test_a_disk_that_lacks_the_best_model_does_not_pass_another_for_it(train, tmp_path):
    early = train("early", max_steps=20)
    shutil.copytree(early, tmp_path / "late", ignore=shutil.ignore_patterns("best.pt"))
    late = train("late")
    assert "that of step 10, but this folder has step 30" in error_line(DataError, lambda: weight_of(late, best=True))
    assert weight_of(late, early, best=True) == pytest.approx(weight_after(10))
    assert weight_of(late / "best.pt") == pytest.approx(weight_after(30))


def test_a_damaged_best_model_is_named_and_does_not_stop_a_resume(train, capsys):
    folder = train("run", max_steps=5)
    os.truncate(folder / "best.pt", 100)
    assert "is damaged" in error_line(DataError, lambda: weight_of(folder, best=True))
    assert weight_of(train("run"), best=True) == pytest.approx(weight_after(10))
    assert "best.pt is damaged" in capsys.readouterr().err


@pytest.mark.parametrize("content", [{"weight": torch.ones(1)}, torch.nn.Linear(1, 1), torch.ones(2), {"record": 3}])
def test_a_best_pt_of_the_user_stays_where_it_is(train, tmp_path, content):
    (tmp_path / "run").mkdir()
    torch.save(content, theirs := tmp_path / "run/best.pt")
    before = theirs.read_bytes()
    train("run", max_steps=5)
    assert weight_of(train("run"), best=True) == pytest.approx(weight_after(10))
    assert theirs.read_bytes() == before


def test_a_new_run_overwrites_none_of_the_files_in_its_folder(train, tmp_path):
    (folder := tmp_path / "run").joinpath("export").mkdir(parents=True)
    names = {"metrics.jsonl", "result.json", "interrupted.json", "best.pt", ".best.pt.old", "export/classes.json"}
    for name in names:
        (folder / name).write_text(json.dumps([name]))
    run_folder.claim(folder, resume=False)
    run_folder.write_task(folder, task := Classifier(5, "ab"))
    train("run", task)
    contents = {path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    assert contents >= {json.dumps([name]).encode() for name in names}


@pytest.mark.parametrize(("classes", "errors"), [(0, None), (1, 0)])
def test_a_converged_regression_has_not_diverged_and_has_no_accuracy(train, capsys, classes, errors):
    members = {"classes": classes, "chance_loss": Task.chance_loss, "score": lambda *_: Score(1.0, errors, 12)}
    result = read_result(train("run", type("Regression", (Overfits,), members)(), max_steps=130, eval_every=100))
    assert not result["diverged"] and result["heldout"]["error_percent"] == errors
    assert "top-1" not in capsys.readouterr().out


def test_the_errors_of_a_task_without_classes_are_no_accuracy():
    words = type("Words", (Overfits,), {"classes": 0})()
    assert words.describe_heldout({"error_percent": 150.0}) == "error 150.00 %"


class Named(Overfits):
    """Its batches are dictionaries, and lose all but `kept` of their samples."""

    def __init__(self, kept):
        self.kept = kept

    def batch(self, samples):
        return {"names": [str(index) for index in range(samples)], "unit": "m", "inputs": torch.ones(samples, 1)}

    def train_batches(self, indices):
        return (self.batch(min(len(chosen), self.kept)) for chosen in indices)

    def shard_batches(self, part, shard, shards):
        return map(self.batch, (3, 0, 2))

    def loss(self, model, batch):
        assert len(batch["names"]) == len(batch["inputs"]) and batch["unit"] == "m"
        return super().loss(model, (batch["inputs"],))

    def score(self, model, batch):
        samples = len(batch["names"])
        return Score(samples * float(self.loss(model, batch)), None, samples)  # NaN for an empty batch


@pytest.mark.parametrize("kept", [1, 5])
def test_a_short_dictionary_batch_has_its_whole_gradient(train, kept):
    diagnostics = {"diagnostics": True, "diagnostics_every": 2, "diagnostics_samples": 40}
    folder = train("run", Named(kept), batch_size=8, accumulate=4, max_steps=3, **diagnostics)
    assert weight_of(folder) == pytest.approx(weight_after(3))
    assert read_result(folder)["heldout"]["loss"] == pytest.approx((4 - weight_after(3)) ** 2 / 2)
    measured = next(line for line in (folder / "metrics.jsonl").open() if "effective_lr" in line)
    assert json.loads(measured)["effective_lr"] == pytest.approx(0.03)


@pytest.mark.parametrize("algo", ["dpsgd", "adpsgd"])
@pytest.mark.parametrize(
    ("batches", "cause"), [([(torch.ones(0, 1),)], "no samples"), ([None], "no samples"), ([], "skipped 30 step")]
)
def test_a_missing_batch_is_refused(train, algo, batches, cause):
    task = Overfits()
    task.train_batches = lambda indices: (batch for _ in indices for batch in batches)
    with pytest.raises(DataError, match=cause):
        train("run", task, algo=algo)


def test_a_run_that_has_a_checkpoint_no_longer_needs_the_one_it_started_from(train):
    first = train("first")
    train("second", init_from=first, max_steps=5)
    shutil.rmtree(first)
    assert weight_of(train("second", init_from=first)) == pytest.approx(weight_after(60))
    assert "holds no checkpoint" in error_line(UserError, lambda: train("third", init_from=first))


class Classifier(Overfits):
    def __init__(self, hidden, class_names):
        self.hidden, self.class_names, self.classes = hidden, tuple(class_names), len(class_names)

    def make_model(self):
        return torch.nn.Sequential(torch.nn.Linear(1, self.hidden), torch.nn.Linear(self.hidden, self.classes))


def test_other_classes_get_a_new_output_layer_and_another_model_is_refused(train):
    first = train("first", Classifier(5, "ab"))
    second = train("second", Classifier(5, "xyz"), init_from=first, lr=1e-20)
    before, after = (saved_model.load([folder]).weights for folder in (first, second))
    assert torch.equal(before["0.weight"], after["0.weight"]) and after["1.weight"].shape == (3, 5)
    for other in Classifier(6, "ab"), Classifier(2, "ab"), Overfits():
        with pytest.raises(ModelError, match="another model"):
            train("third", other, init_from=first)


@pytest.mark.parametrize("warmup", [30, 31])
def test_a_warm_up_that_outlasts_the_run_gets_a_warning(train, capsys, warmup):
    lines = map(json.loads, (train("run", warmup=warmup) / "metrics.jsonl").read_text().splitlines())
    is_reached = max(line.get("lr", 0) for line in lines) == pytest.approx(0.03)
    assert ("warning: the warm-up" in capsys.readouterr().out) == (not is_reached) == (warmup > 30)
