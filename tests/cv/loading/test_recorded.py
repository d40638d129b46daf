"""A resume, `evaluate` and --init-from go by what a run has found, whatever has happened to its data since."""

import shutil

import pytest
import torch
from conftest import error_line
from support.image_layouts import CLASSES, SAMPLES, append, png, write, write_parquet
from support.inference_commands import evaluate, predict, refusal, train

from benchmarks.cv.image_task import ImageTask
from benchmarks.cv.loading import layouts
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.training import Recipe
from horovod_dpsgd.training.startup import initial_model
from horovod_dpsgd.training.startup.start import _check_resumable
from horovod_dpsgd.training.storage.export import saved_model
from horovod_dpsgd.training.storage.run_folder import RECORDS, read_result

pytestmark = pytest.mark.usefixtures("cache")
LAYOUTS = {
    "classes": lambda data: write(data, "{label}/{id}.png"),
    "splits": lambda data: write(data, "{split}/{label}/{own}.png"),
    "table": lambda data: write(data, "images/{id}.png", "labels.csv", "file,label", "{id},{label}"),
    "parquet": lambda data: write_parquet(data / "train.parquet", SAMPLES),
}


def task_on(data, run=None, **keys) -> ImageTask:
    options = {"image_size": 8} | keys.get("data_options", {})
    keys |= {"data_options": options, "model_options": {"hidden": [3]}, "lr": 0.01, "max_steps": 2}
    recipe = Recipe(task="folder", data_dir=data, model="mlp", batch_size=4, **keys)
    recipe.stored_run = run
    return ImageTask(recipe)


def samples(task) -> list[list[tuple[int, int]]]:
    """Return the gray level and the label of each image of both parts."""
    batches = (task.shard_batches(part, 0, 1) for part in ("train", "heldout"))
    return [[(int(x.max()), int(y)) for batch in part for x, y in zip(*batch, strict=True)] for part in batches]


@pytest.fixture
def start(tmp_path, learners):
    def start(write_data, **keys):
        write_data(data := tmp_path / "data")
        task = task_on(data, **keys)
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
    scores = evaluate(run, "--data-dir", copy, "--split=heldout")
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


def levels(part) -> set[int]:
    return {level for level, _ in part}


def relabel(table, numbers):
    """Give these samples the other class."""
    for number in numbers:
        old, new = CLASSES[number % 2], CLASSES[1 - number % 2]
        table.write_text(table.read_text().replace(f"{number:03},{old}", f"{number:03},{new}"))


def rename_all(data, prefix):
    for path in list(data.rglob("*.png")):
        path.rename(path.with_name(prefix + path.name))


def add_images(folder, first, count=10):
    for number in range(first, first + count):
        append(folder / CLASSES[number % 2] / f"{number}.png", png(number))


def test_no_run_of_a_chain_holds_out_what_an_earlier_one_was_trained_on(start, tmp_path, learners):
    data, first, (training, _) = start(LAYOUTS["classes"])
    trained = levels(training)
    shutil.rmtree(data)
    add_images(data, 100, 20)
    task = task_on(data, init_from=first)
    second = train(task.recipe, task, learners, tmp_path / "second")
    trained |= levels(samples(task)[0])
    shutil.rmtree(first)
    assert evaluate(second, "--data-dir", write(tmp_path / "old", "{label}/{id}.png"))["training_samples"] == 36

    write(data, "{label}/again-{id}.png")
    add_images(data, 200)
    assert not trained.isdisjoint(levels(samples(task_on(data))[1])), "without init_from some would be held out"
    training, heldout = samples(task_on(data, init_from=second))
    assert len(heldout) == 8 and trained.isdisjoint(levels(heldout)) and len(training) == 62


def test_the_same_data_keep_their_split_and_without_digests_images_are_known_by_name(start, monkeypatch):
    monkeypatch.setattr(layouts, "PROBES", 3)
    data, run, before = start(LAYOUTS["classes"], data_options={"find_copies": False})
    assert samples(task_on(data, init_from=run)) == before
    larger = task_on(data, init_from=run, data_options={"find_copies": False, "heldout_fraction": 0.5})
    assert levels(samples(larger)[1]) == levels(before[1])


def test_the_group_of_an_earlier_training_image_stays_in_training(start):
    def write_groups(data):
        write(data, "images/{id}.png", "labels.csv", "file,label,patient", "{id},{label},p{id}")

    options = {"group_column": "patient"}
    data, run, (training, heldout) = start(write_groups, data_options=options)
    for level, label in training:
        append(data / f"images/{level + 100}.png", png(level + 100))
        append(data / "labels.csv", f"{level + 100},{CLASSES[label]},p{level:03}\n".encode())
    assert levels(samples(task_on(data, init_from=run, data_options=options))[1]) == levels(heldout)
    assert evaluate(run, "--data-dir", data)["samples"] == len(heldout)


def test_a_validation_split_loses_what_was_trained_on_unless_nothing_is_left(start, tmp_path, caplog):
    data, run, (training, heldout) = start(LAYOUTS["splits"])
    (data / "train/car/00.png").rename(data / "val/car/moved.png")
    assert [levels(part) for part in samples(task_on(data, init_from=run))] == [levels(training), levels(heldout)]
    assert "trained on 1 held-out samples, so these stay in training" in caplog.text
    shutil.rmtree(data / "val")
    task_on(data, init_from=run)
    assert "the scores are too good, unless" in caplog.text
    (run / RECORDS / "data.npz").unlink()
    task_on(data, init_from=run)
    assert f"no record of what {run} was trained on" in caplog.text


def test_replaced_images_never_get_the_old_labels(start):
    data, run, (training, heldout) = start(LAYOUTS["table"])
    (retouched, _), (other, _) = training[:2]
    for level in retouched, other:
        (data / f"images/{level:03}.png").write_bytes(png(level + 100))
    relabel(data / "labels.csv", [other])
    task = task_on(data, run)
    assert samples(task) == [[(retouched + 100, training[0][1]), *training[2:]], heldout] and not task.resume_problem

    for level, _ in training[2:20]:
        (data / f"images/{level:03}.png").write_bytes(png(level + 100))
    assert "--init-from" in error_line(DataError, _check_resumable, task_on(data, run))
    assert evaluate(run)["loss"] == read_result(run)["heldout"]["loss"], "the held-out images are still there"


def test_images_that_have_exchanged_their_names_are_found_again(start):
    data, run, before = start(LAYOUTS["table"])
    shutil.rmtree(data)
    for sample in SAMPLES:
        append(data / f"images/{39 - sample['n']:03}.png", png(sample["n"]))
    append(
        data / "labels.csv", "".join(["file,label\n", *(f"{39 - s['n']:03},{s['label']}\n" for s in SAMPLES)]).encode()
    )
    task = task_on(data, run)
    assert samples(task) == before and not task.resume_problem


def test_evaluate_scores_the_named_version_and_else_tells_of_new_labels(start, tmp_path, capsys):
    data, run, (_, heldout) = start(LAYOUTS["table"])
    before = evaluate(run)
    assert "warning" not in capsys.readouterr().err
    relabel(data / "labels.csv", [heldout[0][0]])
    for number, label in (100, "car"), (101, "bus"):
        append(data / f"images/{number}.png", png(number))
        append(data / "labels.csv", f"{number},{label}\n".encode())
    assert evaluate(run) == before
    assert "1 of 40 samples have other labels" in capsys.readouterr().err
    for place in data, shutil.copytree(data, tmp_path / "v2"):
        scores = evaluate(run, "--data-dir", place)
        assert [group["samples"] for group in scores["groups"].values()] == [2, 3] and not scores["training_samples"]
        assert "1 samples are left out, because the run has no class bus" in capsys.readouterr().err


def test_a_grown_validation_split_is_scored_if_it_is_named(start):
    data, run, _ = start(LAYOUTS["splits"])
    add_images(data / "val", 100)
    assert [evaluate(run, *words)["samples"] for words in ([], ["--data-dir", data])] == [10, 20]
