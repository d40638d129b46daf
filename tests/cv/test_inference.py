"""`evaluate` and `predict` with image classifiers, and what the two commands do for every program."""

import csv
import json
import runpy
import shutil
from itertools import permutations

import numpy as np
import pytest
import torch
from conftest import REPOSITORY, find_program
from PIL import Image
from support.inference_commands import evaluate, predict, refusal, train

from benchmarks.cv.tasks import TASKS
from horovod_dpsgd.training import Recipe
from horovod_dpsgd.training.config import recipe_file
from horovod_dpsgd.training.startup import initial_model
from horovod_dpsgd.training.storage import best_model
from horovod_dpsgd.training.storage.export import saved_model
from horovod_dpsgd.training.storage.run_folder import read_result

COLORS = {"=red": (200, 0, 0), "blue": (0, 0, 200), "green": (0, 200, 0)}
TRAINING = {"model": "mlp", "lr": 0.05, "batch_size": 9, "max_steps": 30, "eval_every": 10}


def write_images(folder, color, count, size=(20, 14)):
    folder.mkdir(parents=True, exist_ok=True)
    noise = np.random.default_rng(count).integers(0, 55, (count, *size, 3))
    for index, pixels in enumerate(noise + COLORS[color]):
        Image.fromarray(pixels.astype(np.uint8)).save(folder / f"{color}{index}.png")


def files_of(folder):
    return {path: path.stat().st_mtime_ns for path in [folder, *folder.rglob("*")]}


@pytest.fixture
def make_run(tmp_path, learners, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))

    def make_run(**options):
        options["image_size"] = 8
        recipe = Recipe(task="folder", data_dir=tmp_path / "data", data_options=options, **TRAINING)
        return train(recipe, TASKS["folder"](recipe, True), learners, tmp_path / "run")

    return make_run


@pytest.fixture
def run(make_run, tmp_path):
    for color in COLORS:
        write_images(tmp_path / "data" / color, color, 20)
    return make_run()


@pytest.mark.parametrize(("split", "best_step"), [("val", 2), ("test", 6)])
def test_the_test_split_does_not_choose_the_best_model(tmp_path, learners, split, best_step):
    """The held-out images have the wrong labels, so each step makes their loss worse."""
    for color, other in permutations(list(COLORS)[:2]):
        write_images(tmp_path / "data/train" / color, color, 8)
        write_images(tmp_path / "data" / split / other, color, 2)
    keys = {"task": "folder", "model": "mlp", "lr": 0.001, "batch_size": 16, "eval_every": 2}
    keys |= {"data_dir": tmp_path / "data", "data_options": {"image_size": 8, "augment": False, "workers": 0}}
    recipe = Recipe(**keys, max_steps=6)
    run = train(recipe, TASKS["folder"](recipe, True), learners, tmp_path / "run")
    assert read_result(run)["best"]["step"] == evaluate(run, "--best")["step"] == best_step


def test_the_held_out_figures_are_those_of_the_result_also_after_the_data_have_moved(run, tmp_path):
    before, result = files_of(run), read_result(run)
    expected = {"loss": result["heldout"]["loss"], "error_percent": result["heldout"]["error_percent"], "samples": 6}
    assert evaluate(run).items() >= expected.items()
    assert evaluate(run, "--best").items() >= result["best"].items()
    assert "no valid split" in refusal(evaluate, run, "--split=val"), "the training images would be scored"
    (tmp_path / "data").rename(tmp_path / "moved")
    assert "--data-dir" in refusal(evaluate, run)
    assert evaluate(run, "--data-dir", tmp_path / "moved").items() >= expected.items()
    assert files_of(run) == before


@pytest.fixture
def other_data(tmp_path):
    """It lacks the first class, and one of its three green images is labelled blue."""
    write_images(tmp_path / "other/test/green", "green", 2)
    write_images(tmp_path / "other/test/blue", "blue", 3)
    write_images(tmp_path / "other/test/blue", "green", 1)
    return tmp_path / "other"


def test_other_data_are_matched_by_the_names_of_their_classes(run, other_data, tmp_path):
    shutil.rmtree(tmp_path / "data")
    scores = evaluate(run, "--data-dir", other_data, "--confusion", tmp_path / "confusion.png")
    assert scores["confusion"] == [[0, 0, 0], [0, 3, 1], [0, 0, 2]]
    assert [group["error_percent"] for group in scores["groups"].values()] == [None, 25, 0]
    assert scores["error_percent"] == pytest.approx(100 / 6) and Image.open(tmp_path / "confusion.png").width > 100
    write_images(other_data / "test/lime", "green", 1)
    assert "lime" in refusal(evaluate, run, "--data-dir", other_data, "--split=test")


@pytest.mark.mpi
def test_several_ranks_share_an_evaluation(run, other_data, mpirun, tmp_path):
    command = [REPOSITORY / "benchmarks/inference/evaluate.py", run, "--data-dir", other_data]
    assert mpirun(2, *command, "--output", tmp_path / "two.json").stdout.count("top-1 83.33 %") == 1
    one, two = evaluate(*command[1:]), json.loads((tmp_path / "two.json").read_text())
    assert two["confusion"] == one["confusion"] and two["loss"] == pytest.approx(one["loss"])


@pytest.mark.parametrize("in_memory", [False, True])
@pytest.mark.parametrize("is_old", [False, True])
def test_predictions_have_the_loss_of_the_result_without_the_training_data(make_run, tmp_path, in_memory, is_old):
    for color in COLORS:
        write_images(tmp_path / "data/train" / color, color, 4)
        write_images(tmp_path / "data/val" / color, color, 2, size=(31, 47))
    twelve_bits = np.random.default_rng(0).integers(0, 4096, (20, 20), np.uint16)
    Image.fromarray(twelve_bits).save(tmp_path / "data/val/blue/deep.png")
    run = make_run(in_memory=in_memory)
    shutil.rmtree(tmp_path / "data/train")
    if is_old:
        (run / "export/preprocessing.json").unlink()
    places = ("", "_2", "_3")
    rows = predict(run, tmp_path / "data/val")
    right = [row[f"probability{k}"] for row in rows for k in places if f"/{row[f'class{k}']}/" in row["file"]]
    assert len(right) == 7 and -np.log(right).mean() == pytest.approx(read_result(run)["heldout"]["loss"], abs=1e-4)


def test_a_damaged_file_is_named_and_a_class_stays_text_in_a_table(run, tmp_path, capsys):
    write_images(tmp_path / "new", "=red", 1)
    (tmp_path / "new/0-cut.jpg").write_bytes(b"\xff\xd8\xff")
    (tmp_path / "new/notes.txt").touch()
    predict(run, tmp_path / "new", "--top=1", "--output", tmp_path / "classes.csv")
    (row,) = csv.DictReader((tmp_path / "classes.csv").read_text().splitlines())
    assert list(row) == ["file", "class", "probability"] and row["class"] == "'=red"
    assert "0-cut.jpg" in (said := capsys.readouterr().err) and "1 predicted, 1 skipped" in said
    assert "none of the inputs" in refusal(predict, run, tmp_path / "new/0-cut.jpg")
    assert "--prompt does not apply" in refusal(predict, run, "--prompt=red")
    assert "a file of a run" in refusal(predict, run, tmp_path / "new", "--output", run / "result.json")


def test_a_run_starts_from_the_best_model_that_was_copied_into_its_folder(run, tmp_path, learners):
    folder = tmp_path / "next"
    folder.mkdir()
    shutil.copy(run / "best.pt", folder)
    recipe = recipe_file.load(str(run / "config.yaml"), run, {"init_from": folder / "best.pt", "seed": 1})
    for _start in range(2):
        best_model.set_aside_foreign(folder)
        model = initial_model.make(recipe, TASKS["folder"](recipe, True), learners, folder)
        torch.testing.assert_close(dict(model.state_dict()), saved_model.load([run], best=True).weights)


def test_a_model_of_mnist_takes_a_photo(learners, tmp_path):
    recipe = Recipe(task="mnist", synthetic=True, model_options={"standardize": True}, **TRAINING)
    run = train(recipe, task := TASKS["mnist"](recipe, True), learners, tmp_path / "run")
    assert evaluate(run, "--split=test")["loss"] == read_result(run)["heldout"]["loss"]
    digit = Image.fromarray(task.heldout.images[0].numpy())
    digit.save(tmp_path / "a.png")
    digit.convert("RGB").crop((-6, 0, 34, 28)).save(tmp_path / "b.png")
    gray, wide = predict(run, tmp_path / "a.png", tmp_path / "b.png")
    assert gray == pytest.approx(wide | {"file": gray["file"]}, abs=1e-5)


def test_a_task_of_ones_own_is_scored_once_its_class_is_named(learners, tmp_path):
    program = find_program("overfits.py")
    recipe = recipe_file.load("overfits", program.parent, {"data_dir": tmp_path})
    recipe.data_options = {"manifests": [{"weight": 2}]}  # a key that means something else for images
    run = train(recipe, runpy.run_path(str(program))["Overfits"](), learners, tmp_path / "run")
    assert "--task" in refusal(evaluate, run) and "export" in refusal(predict, run, program)
    assert evaluate(run, f"--task={program}:Overfits").items() >= read_result(run)["heldout"].items()
    assert evaluate(run, f"--task={program}:Overfits", "--best")["step"] == 10
