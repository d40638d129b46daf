"""A resume, `evaluate` and --init-from go by what a run has found, whatever has happened to its data since."""

import shutil

import pytest
import torch
from conftest import error_line
from support.inference_commands import evaluate, predict, refusal, train

from benchmarks.cv.image_task import ImageTask
from benchmarks.cv.loading import layouts
from cv.loading.test_layouts import SAMPLES, append, png, write, write_parquet
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.training import Recipe
from horovod_dpsgd.training.startup import initial_model
from horovod_dpsgd.training.storage import saved_model
from horovod_dpsgd.training.storage.run_folder import RECORDS, read_result

pytestmark = pytest.mark.usefixtures("cache")
LAYOUTS = {
    "classes": lambda data: write(data, "{label}/{id}.png"),
    "splits": lambda data: write(data, "{split}/{label}/{own}.png"),
    "table": lambda data: write(data, "images/{id}.png", "labels.csv", "file,label", "{id},{label}"),
    "parquet": lambda data: write_parquet(data / "train.parquet", SAMPLES),
}


def task_on(data, run=None, **keys) -> ImageTask:
    keys |= {"data_options": {"image_size": 8}, "model_options": {"hidden": [3]}, "lr": 0.01, "max_steps": 2}
    recipe = Recipe(task="folder", data_dir=data, model="mlp", batch_size=4, **keys)
    recipe.stored_run = run
    return ImageTask(recipe)


def samples(task) -> list[list[tuple[int, int]]]:
    """Return the gray level and the label of each image of both parts."""
    batches = (task.shard_batches(part, 0, 1) for part in ("train", "heldout"))
    return [[(int(x.max()), int(y)) for batch in part for x, y in zip(*batch, strict=True)] for part in batches]


@pytest.fixture
def start(tmp_path, learners):
    def start(write_data):
        write_data(data := tmp_path / "data")
        task = task_on(data)
        return data, train(task.recipe, task, learners, tmp_path / "run"), samples(task)

    return start


@pytest.mark.parametrize("compared", [0, 100])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_run_keeps_its_samples_in_a_copy_that_has_grown(start, tmp_path, cache, monkeypatch, layout, compared):
    monkeypatch.setattr(layouts, "MAX_COMPARED", compared)
    monkeypatch.setattr(layouts, "PROBES", 3)
    data, run, before = start(LAYOUTS[layout])
    copy = shutil.copytree(data, tmp_path / "disk/other")
    assert evaluate(run, "--data-dir", copy)["samples"] == len(before[1])
    shutil.rmtree(data)
    shutil.rmtree(cache, ignore_errors=True)
    for folder in {path.parent for path in copy.rglob("*.png")} | {copy / "bus", copy / "holdout/car"}:
        for number in range(100, 120):
            append(folder / f"{number}.png", png(number))
    append(copy / "labels.csv", b"000,train\n100,car\n")
    assert samples(task_on(copy, run)) == before
    scores = evaluate(run, "--data-dir", copy)
    assert (scores["loss"], scores["training_samples"]) == (read_result(run)["heldout"]["loss"], 0)


def test_lost_images_are_counted_and_none_takes_their_place(start, caplog):
    data, run, (training, heldout) = start(LAYOUTS["classes"])
    (data / f"car/{heldout[0][0]:03}.png").unlink()
    (data / f"car/{heldout[1][0]:03}.png").rename(data / "car/renamed.png")
    assert samples(task_on(data, run)) == [training, heldout[1:]]
    assert "1 of the run's 4 held-out images are gone" in caplog.text
    shutil.rmtree(data / "car")
    assert "training images of car" in error_line(DataError, task_on, data, run)
    (run / RECORDS / "data.npz").write_bytes(b"PK\3\4")
    assert "damaged" in refusal(evaluate, run)


def test_other_images_of_the_same_names_are_other_data(start, tmp_path, capsys):
    _, run, (training, _) = start(LAYOUTS["classes"])
    for sample in SAMPLES:
        append(tmp_path / "new/data/{label}/{id}.png".format(**sample), png(100 + sample["n"]))
    append(tmp_path / "new/data/car/seen.png", png(training[0][0]))
    scores = evaluate(run, "--data-dir", tmp_path / "new/data")
    assert (scores["samples"], scores["training_samples"]) == (41, 1)
    assert "1 of these samples are training samples" in capsys.readouterr().err
    assert evaluate(run, "--split=train")["samples"] == len(training)


def test_the_named_table_is_scored_and_predictions_only_if_named(start, capsys):
    data, run, _ = start(LAYOUTS["splits"])
    assert "--data-dir" in refusal(evaluate, run, "--split=test")
    append(data / "test_images/new.png", png(200))
    append(data / "test.csv", b"file,label\nnew.png,car\n")
    assert evaluate(run, "--data-dir", data / "test.csv")["samples"] == evaluate(run, "--split=test")["samples"] == 1
    assert "no valid split" in refusal(evaluate, run, "--data-dir", data / "test.csv", "--split=val")
    predict(run, data / "val", "--output", data / "val/labels.csv")
    for words in ["--split=val"], ["--data-dir", data / "val"]:
        assert evaluate(run, *words)["loss"] == pytest.approx(read_result(run)["heldout"]["loss"])
    assert evaluate(run, "--data-dir", data / "val/labels.csv")["error_percent"] == 0
    assert f"warning: the labels in {data}/val/labels.csv are predictions" in capsys.readouterr().err


@pytest.mark.parametrize("names", ["201", "2x0", "x2y0"])
def test_init_from_matches_outputs_by_the_names_of_their_classes(start, tmp_path, learners, names):
    data, run, _ = start(lambda data: write(data, "{part}/{id}.png"))  # three classes, and as many hidden units
    relabelled = [sample | {"label": names[sample["n"] % len(names)]} for sample in SAMPLES]
    write_parquet(tmp_path / "next/train.parquet", relabelled, list(names))
    task = task_on(tmp_path / "next", init_from=run)
    new, old = initial_model.make(task.recipe, task, learners, tmp_path / "new"), task_on(data).make_model()
    old.load_state_dict(saved_model.load([run]).weights)
    images = torch.randn(20, 3, 8, 8)
    for name in set(names) & set("012"):
        torch.testing.assert_close(new(images)[:, names.index(name)], old(images)[:, int(name)])
