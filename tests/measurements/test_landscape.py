"""`benchmarks/landscape.py` measures and draws the landscapes of small runs."""

from __future__ import annotations

import json
import math
import sys

import pytest
import torch
import yaml
from conftest import REPOSITORY, slow
from support.checkpoints import save_step
from support.known_landscapes import numbers, one_thread  # noqa: F401
from torch import nn

from benchmarks import tasks
from benchmarks.cv.mnist_task import MnistTask
from benchmarks.landscape import PICTURES
from benchmarks.paper import points
from benchmarks.paper.landscape import smoothing, solutions
from benchmarks.paper.landscape.picture import Options
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.report import figures
from horovod_dpsgd.system.files import sha256
from horovod_dpsgd.training import Recipe
from horovod_dpsgd.training.storage.checkpoints import checkpoint
from horovod_dpsgd.training.storage.checkpoints.manifest import MANIFEST, file_name, folder_of

SCRIPT = REPOSITORY / "benchmarks/landscape.py"


@pytest.fixture(scope="module")
def runs(learners, tmp_path_factory):
    """Two runs of a small network on synthetic digits, with two checkpoints each. They are made without training."""
    return [
        make_run(learners, tmp_path_factory.mktemp("runs") / name, seed) for seed, name in enumerate(("one", "two"))
    ]


def make_run(learners, folder, seed, size=0.05):
    # tanh is smooth, so that the loss has a Hessian
    network = {"model": "mlp", "model_options": {"hidden": [6], "activation": "tanh"}}
    recipe = Recipe(task="mnist", synthetic=True, topology="complete", lr=0.5, batch_size=2000, max_steps=20, **network)
    folder.mkdir(parents=True)
    (folder / "config.yaml").write_text(recipe.text())
    torch.manual_seed(seed)
    model = MnistTask(recipe).make_model()
    for step in (10, 20):
        with torch.no_grad():
            for p in model.parameters():
                p.add_(size * torch.randn_like(p))
        save_step(folder / "checkpoints", step, {"algorithm": {"model": model.state_dict()}})
    return folder


@pytest.mark.parametrize("what", PICTURES)
def test_every_picture_is_measured_drawn_and_told(learners, runs, tmp_path, what):
    scene = solutions.open_runs(runs, 100, None, None, learners)
    options = Options(points=3, top=2, probes=2, lanczos_steps=10, sigma=0.05, pairs=2)
    picture = PICTURES[what](scene, options)
    wanted = picture.points()
    path = tmp_path / f"{what}.jsonl"
    measured = points.measure_all(wanted, picture.measure, path, picture.setup, learners)
    assert [{key: line[key] for key in point} for point, line in zip(wanted, measured, strict=True)] == wanted
    text = picture.table(measured)
    assert "nan" not in text and len(text.splitlines()) > 2
    files = figures.save(picture.draw(measured), tmp_path / what)
    assert all(file.stat().st_size > 1000 for file in files)

    def never(point):
        raise AssertionError(f"{point} was measured before")

    assert points.measure_all(wanted, never, path, picture.setup, learners) == measured


@pytest.mark.parametrize("what", [each if each in ("plane", "line", "density") else slow(each) for each in PICTURES])
@pytest.mark.filterwarnings("ignore:All-NaN", "ignore:No artists", "ignore:.*no.* positive values")
def test_a_run_that_has_blown_up_has_its_pictures_too(learners, runs, tmp_path, what):
    blown = make_run(learners, tmp_path / "blown", 0, size=math.nan)
    scene = solutions.open_runs([runs[0], blown], 100, None, None, learners)
    options = Options(points=2, top=2, probes=2, lanczos_steps=5, sigma=0.05, pairs=2)
    if what == "plane":
        with pytest.raises(UserError, match="has one diverged"):
            PICTURES[what](scene, options)
        return
    picture = PICTURES[what](scene, options)
    measured = points.measure_all(picture.points(), picture.measure, tmp_path / "a.jsonl", picture.setup, learners)
    assert len(picture.table(measured).splitlines()) > 2
    figures.save(picture.draw(measured), tmp_path / what)


def test_a_plane_that_is_none_is_refused_before_learners_begin(learners, runs, tmp_path):
    """Learners without points would not notice the error, and would wait for the others."""
    same = make_run(learners, tmp_path / "same", 0)
    with pytest.raises(UserError, match="is a run given twice"):
        PICTURES["plane"](solutions.open_runs([runs[0], same], 100, None, None, learners), Options())


def test_samples_are_no_more_than_asked_for_and_foreign_folders_no_checkpoints(learners, runs, tmp_path):
    run = make_run(learners, tmp_path / "run", 0)
    (run / "checkpoints" / "step-by-step").mkdir()
    scene = solutions.open_runs([run], 40_000, None, None, learners)
    assert scene.objective.samples == 30_000  # of 60,000
    assert [manifest.step for manifest in scene.runs[0].checkpoints()] == [10, 20]


def test_numbers_of_a_solution_match_the_model_itself(learners, runs):
    scene = solutions.open_runs(runs, 300, None, None, learners)
    assert scene.objective.samples == 300
    measured = {}
    for what in ("contour", "line", "plane", "eigenvalues", "smoothing"):
        picture = PICTURES[what](scene, Options(points=3, top=1, probes=1, lanczos_steps=60))
        measured[what] = [point | picture.measure(point) for point in picture.points()]
    task = MnistTask(Recipe(**yaml.safe_load((runs[1] / "config.yaml").read_text())))
    model = task.make_model()
    model.load_state_dict(checkpoint.read(scene.runs[1].newest, 0)["algorithm"]["model"])
    batch = next(task.shard_batches("train", 0, 200))
    loss = task.loss(model, batch).item()
    middle = [point for point in measured["contour"] if point["run"] == "two" and point["x"] == point["y"] == 0]
    assert middle[0]["loss"] == pytest.approx(loss, rel=1e-5)
    line = scene.enter(scene.runs[0].newest), scene.enter(scene.runs[1].newest)
    halfway = next(point["loss"] for point in measured["line"] if point["x"] == 0.5)
    assert halfway == pytest.approx(scene.objective.loss(sum(line) / 2), rel=1e-6) and abs(halfway - loss) > 1e-5
    ends = {point["run"]: point for point in measured["eigenvalues"] if point["of"] == "ends"}
    assert ends["two"]["loss"] == pytest.approx(loss, rel=1e-5)
    edge = 2 / ends["two"]["top"][0]  # of plain SGD, and of DPSGD on one learner
    rates = PICTURES["eigenvalues"](scene, Options(top=1, probes=1)).table(measured["eigenvalues"]).splitlines()[-1]
    assert [cell.split()[0] for cell in rates.split("|")[-3:-1]] == [f"{edge:.4g}"] * 2
    rough = [point for point in measured["smoothing"] if point["run"] == "two"]
    assert [point["step"] for point in rough] == [10, 20]
    steepest = max(ends["two"]["top"][0], -ends["two"]["smallest"])
    assert rough[1]["smoothness"] == pytest.approx(steepest, rel=0.05)
    assert rough[1]["spread"] == 0 and "bound" not in rough[1]


def save_for_learners(folder, step, models):
    """Writes the checkpoint of a job with several learners in this process."""
    there = folder_of(folder, step)
    there.mkdir()
    for rank, model in enumerate(models):
        torch.save({"algorithm": {"model": model}}, there / file_name(rank))
    files = {file.name: (file.stat().st_size, sha256(file)) for file in there.iterdir()}
    (there / MANIFEST).write_text(json.dumps({"step": step, "learners": len(models), "files": files}))


def test_sigma_is_the_learners_spread_and_a_path_begins_at_the_checkpoint_before(learners, tmp_path):
    run = make_run(learners, tmp_path / "run", 0)
    last = checkpoint.read(checkpoint.newest(run / "checkpoints", pytest.fail), 0)["algorithm"]["model"]
    two = [{name: p + 0.05 + off for name, p in last.items()} for off in (-0.02, 0.02)]
    save_for_learners(run / "checkpoints", 30, two)
    scene = solutions.open_runs([run], 100, None, None, learners)
    picture = PICTURES["smoothing"](scene, Options(pairs=1))
    measured = picture.measure(picture.points()[2])
    assert measured["sigma"] == measured["spread"] == pytest.approx(0.02, rel=1e-5)
    assert measured["bound"] == pytest.approx(2 * measured["lipschitz"] / 0.02, rel=1e-5)
    _, before, after = map(scene.enter, scene.runs[0].checkpoints())
    assert measured["path_smoothness"] == pytest.approx(smoothing.path_smoothness(scene.objective, before, after))


def test_halfway_between_two_runs_batchnorm_has_the_mean_of_their_statistics(learners, tmp_path, monkeypatch):
    def make_model(_task):
        norm = nn.BatchNorm1d(784)
        norm.running_mean.normal_()
        return nn.Sequential(norm, nn.Linear(784, 10))

    monkeypatch.setattr(MnistTask, "make_model", make_model)
    scene = solutions.open_runs(
        [make_run(learners, tmp_path / str(seed), seed) for seed in (0, 1)], 100, None, None, learners
    )
    one, other = (checkpoint.read(run.newest, 0)["algorithm"]["model"] for run in scene.runs)
    scene.model.load_state_dict({name: (one[name] + other[name]) / 2 for name in one})
    loss = scene.objective.loss(scene.objective.weights())
    for what in ("line", "plane"):
        assert PICTURES[what](scene, Options()).measure({"x": 0.5, "y": 0.0})["loss"] == pytest.approx(loss), what


def test_a_density_is_divided_at_a_hundredth_of_the_largest_eigenvalue():
    probe = {"values": [-0.2, -0.05, 0.05, 10.0], "weights": [0.1, 0.2, 0.3, 0.4]}
    assert list(PICTURES["density"].numbers([probe]).values()) == pytest.approx([10, 10, 50, 40])


def test_runs_that_share_no_landscape_are_told_apart(learners, runs, tmp_path):
    other = make_run(learners, tmp_path / "other", 2)
    recipe = yaml.safe_load((other / "config.yaml").read_text())
    (other / "config.yaml").write_text(yaml.safe_dump(recipe | {"model_options": {"hidden": [7]}}))
    with pytest.raises(UserError, match="one and other share no landscape: model_options"):
        solutions.open_runs([runs[0], other], 100, None, None, learners)
    with pytest.raises(UserError, match="have the same name"):
        solutions.open_runs([runs[0], runs[0]], 100, None, None, learners)
    with pytest.raises(UserError, match=r"holds no run: config\.yaml is missing"):
        solutions.open_runs([tmp_path], 100, None, None, learners)
    (tmp_path / "empty").mkdir()
    (tmp_path / "empty" / "config.yaml").write_text((runs[0] / "config.yaml").read_text())
    with pytest.raises(UserError, match="holds no checkpoint"):
        solutions.open_runs([tmp_path / "empty"], 100, None, None, learners)


@pytest.mark.mpi
def test_learners_divide_the_points_and_agree_with_one(learners, mpirun, runs, tmp_path):
    output = tmp_path / "out"
    words = ["--what", "contour", "--points", 3, "--samples", 100, "--output", output]
    done = mpirun(2, SCRIPT, *runs, *words)
    assert "| dpsgd, complete: two |" in done.stdout
    assert {file.name for file in output.iterdir()} == {"contour.jsonl", "contour.png", "contour.svg"}
    head, *lines = map(json.loads, (output / "contour.jsonl").read_text().splitlines())
    scene = solutions.open_runs(runs, 100, None, None, learners)
    picture = PICTURES["contour"](scene, Options(points=3))
    assert head["setup"] == picture.setup
    assert [line["point"] for line in lines] == picture.points()
    for line in lines:
        assert line["measured"]["loss"] == pytest.approx(picture.measure(line["point"])["loss"], rel=1e-6)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--what", "contour", "--points", "1"], "--points 1: it must be at least 2"),
        (["--what", "contour", "--extent", "-1"], "--extent -1.0: it must be above 0, and finite"),
        (["--what", "spectrum"], "invalid choice: 'spectrum'"),
    ],
)
def test_bad_input_is_one_line(monkeypatch, capsys, tmp_path, words, message):
    from benchmarks import landscape as command

    monkeypatch.setattr(sys, "argv", ["landscape.py", str(tmp_path), *words])
    with pytest.raises(SystemExit) as end:
        command.main()
    assert end.value.code == 2
    printed = capsys.readouterr().err
    assert message in printed and len(printed.splitlines()) == 1


OTHER_TASKS = {
    "speech": ("bilstm", {"layers": 1, "cells": 4, "bottleneck": None, "input": 3, "states": 5}, {"unroll": 4}),
    "novels": (
        "transformer",
        {"width": 8, "hidden": 8, "heads": 2, "layers": 1, "dropout": 0.0},
        {"block_size": 8, "vocabulary": 300},
    ),
}


@pytest.mark.parametrize("task", OTHER_TASKS)
def test_runs_of_speech_and_language_have_a_landscape_too(learners, tmp_path, task):
    model, model_options, data_options = OTHER_TASKS[task]
    recipe = Recipe(
        task=task, model=model, model_options=model_options, data_options=data_options, synthetic=True, lr=0.5,
        batch_size=8, max_steps=20,
    )  # fmt: skip
    (tmp_path / "config.yaml").write_text(recipe.text())
    torch.manual_seed(0)
    network = tasks.find(task)(recipe, False).make_model()
    save_step(tmp_path / "checkpoints", 20, {"algorithm": {"model": network.state_dict()}})
    scene = solutions.open_runs([tmp_path], 16, None, None, learners)
    assert scene.objective.samples == 16
    w, one, other = scene.enter(scene.runs[0].newest), *(scene.objective.gaussian(numbers(seed)) for seed in (1, 2))
    with scene.objective.hessian(w) as apply:
        product = apply(one)
        assert float(product @ other) == pytest.approx(float(apply(other) @ one), rel=1e-3)
    ahead, behind = (scene.objective.gradient(w + step * one) for step in (2e-4, -2e-4))
    # Not closer, because some ReLUs switch between the two points
    assert float(((ahead - behind) / 4e-4 - product).norm()) < 0.3 * float(product.norm())


def test_a_task_that_no_benchmark_has_is_one_line():
    with pytest.raises(UserError, match=r"unknown task 'sudoku'; known: mnist, .*speech.*wikitext103"):
        tasks.find("sudoku")
