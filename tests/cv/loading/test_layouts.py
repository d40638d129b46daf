"""The same images give the same samples in every layout. Each image has its number as its gray level."""

import os
import pickle
import random
from itertools import product
from pathlib import Path

import numpy as np
import pytest
from conftest import REPOSITORY, error_line
from support.image_layouts import CLASSES, SAMPLES, append, png, write, write_parquet

from benchmarks.common.loading import manifests, splits, tables
from benchmarks.cv import image_task, migrate
from benchmarks.cv.loading import layouts
from benchmarks.cv.loading.datasets import DATA_SETS
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.training import Recipe

pytestmark = pytest.mark.usefixtures("cache")


@pytest.fixture
def data(tmp_path) -> Path:
    return tmp_path / "data"


def contents(part) -> list[tuple[str, int]]:
    return [(part.classes[label], part.read(sample).getpixel((0, 0))[0]) for sample, label in enumerate(part.labels)]


def expected(*splits: str) -> list[tuple[str, int]]:
    return sorted((sample["label"], sample["n"]) for sample in SAMPLES if sample["split"] in splits)


def find(root: Path, **options):
    return layouts.find_parts(root, options=layouts.LayoutOptions(**options))


def recipe(task: str, data: Path, **keys) -> Recipe:
    return Recipe(task=task, data_dir=data, model="mlp", lr=1, max_steps=1, batch_size=2, **keys)


@pytest.mark.parametrize(
    "layout",
    [
        ["{Split}/{label}/{id}.png"],
        ["archive/seg_{split}/seg_{split}/{label}/{id}.png"],
        ["{split}/part{part}/{id}.png", "{split}/metadata.csv", "file_name,label", "part{part}/{id}.png,{label}"],
        ["{split}/{id}.png", "metadata.jsonl", "", '{{"file_name": "{split}/{id}.png", "label": "{label}"}}'],
        ["{split}_images/{own}.png", "{Split}.csv", "id,breed", "{own},{label}"],
        ["all/{id}.PNG", "list.csv", "\ufeffMy photos;;\r\nImage ID;Class;Split", "{n};{label};{Split}"],
        ["all/{id}.png", "lists/{split}.tsv", "path\tlabel", "C:\\Users\\me\\all\\{id}.png\t{label}"],
        ["../outside/{id}.png", "{split}.csv", "path,label", "../outside/{id}.png,{label}"],
    ],
)
def test_given_splits_are_kept(data, layout):
    assert [contents(part) for part in find(write(data, *layout))] == [expected("train"), expected("val")]
    alone = layouts.read_split(data, "Validation", ["train", "bus", "car"])
    assert sorted(contents(alone)) == expected("val") and set(alone.labels) == {0, 2}
    assert "no test split" in error_line(DataError, layouts.read_split, data, "test", CLASSES)


def test_every_layout_holds_out_the_same_tenth(data):
    write(data / "plain", "{label}/{id}.png")
    write(data / "folders", "train/{label}/{id}.png")
    write(data / "table", "{label}/{id}.png", "labels.csv", "file,label", "{id}.png,{label}")
    write(data / "kaggle", "train_images/{id}.png", "train.csv", "image_id,label", "{id},{label}")
    for name in ("folders", "kaggle"):
        write(data / name, "test/{id}.png", "sample_submission.csv", "image_id,label", "{id},car")
    for shard in range(2):
        write_parquet(data / f"hub/data/train-0000{shard}-of-00002.parquet", SAMPLES[20 * shard :][:20])
    write_parquet(data / "hub/data/test-00000-of-00001.parquet", SAMPLES[:2], labelled=False)
    train, heldout = map(contents, find(data / "plain"))
    assert [label for label, _ in heldout] == ["car", "car", "train", "train"]
    assert sorted(train + heldout) == expected("train", "val")
    for root in data.iterdir():
        assert [contents(part) for part in find(root)] == [train, heldout], root
    assert len(find(data / "kaggle", heldout_fraction=0.25)[1].files) == 10
    for unsplit in ("plain", "table", "kaggle/train.csv"):
        assert contents(layouts.read_split(data / unsplit, None, CLASSES)) == expected("train", "val")


def test_an_unlabelled_test_folder_is_no_class(data):
    train, _ = find(write(write(data, "kind{part}/{id}.png"), "Test/{id}.png"))
    assert train.classes == ("kind0", "kind1", "kind2") and "left for prediction" in train.remarks[0]


def test_a_lost_file_is_reported_and_not_replaced_by_its_namesake(data):
    write(data, "{split}/{own}.png", "{split}.csv", "id,label", "{own},{label}")
    find(data)
    (data / "train/00.png").unlink()
    train, _ = find(data)
    assert contents(train) == expected("train")[1:]
    (line,) = train.remarks
    assert line.startswith(f"warning: {data}/train.csv: left out 1 rows without a file (00); --set data_options.file_")


def test_a_held_out_image_is_not_trained_on(data):
    write(data, "{id}.png", "{split}.csv", "id,label", "{id},{label}")
    append(data / "train.csv", b"038,car\n000,car\n")
    assert contents(find(data)[0]) == expected("train")


@pytest.mark.parametrize(
    ("name", "content", "words"),
    [
        ("train_old.csv", "id,label\n000,car", "train.csv, .*train_old.csv"),
        ("val.csv", "id,class,label\n000,car,car", "could be class or label"),
        ("train.csv", "000,train", "two labels, car and train"),
        ("copies/000.png", "", "000 could be any of all/000.png, copies/000.png"),
    ],
)
def test_what_is_ambiguous_names_the_candidates(data, name, content, words):
    write(data, "all/{id}.png", "train.csv", "id,label", "{id},{label}")
    append(data / name, content.encode())
    with pytest.raises(DataError, match=words):
        find(data)


def test_folders_do_not_stand_in_for_an_unusual_label_column(data):
    write(data, "part{part}/{id}.png", "metadata.csv", "file_name,vehicle", "{id}.png,{label}")
    assert "only file_name, vehicle" in error_line(DataError, find, data)
    train, _ = find(data, label_column="vehicle")
    assert train.classes == CLASSES and "not the folders' names" in train.remarks[0]
    assert find(data, manifests=[])[0].classes == ("part0", "part1", "part2")


def test_notes_on_a_few_images_are_not_the_data_set(data):
    write(data, "{split}/{label}/{id}.png")
    append(data / "doubtful.csv", b"file,label\n000.png,car\n001.png,train\n")
    train, _ = find(data)
    assert contents(train) == expected("train") and "doubtful.csv" in train.remarks[0]


def test_other_ranks_and_workers_map_what_the_first_has_read(data, monkeypatch):
    find(write(data, "{id}.png", "{split}.csv", "id,label", "{id},{label}"))
    monkeypatch.setattr(manifests.Manifests, "rows", lambda *_: pytest.fail("the table was read again"))
    sent = pickle.dumps(find(data)[0])
    assert b"000.png" not in sent and contents(pickle.loads(sent)) == expected("train")


def test_unpacking_survives_an_interruption_and_lost_files(data, cache, monkeypatch):
    write_parquet(data / "train.parquet", SAMPLES, names=("train", "bus", "car"))

    def interrupted(path, records=tables.records):
        yield next(records(path))
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(tables, "records", interrupted)
        with pytest.raises(KeyboardInterrupt):
            find(data)
    next(cache.rglob("000.png")).write_bytes(b"half")
    for _ in range(2):
        train, heldout = find(data)
        assert train.classes == ("train", "bus", "car") and train.checksums()[1] is None
        assert sorted(contents(train) + contents(heldout)) == expected("train", "val")
        train.path(0).unlink()


def test_webdataset_is_refused_by_name(data):
    append(data / "train-000000.tar", b"")
    assert "WebDataset" in error_line(DataError, find, data)


@pytest.mark.parametrize(("size", "name"), [(32, "cifar10"), (64, "folder")])
def test_a_pretrained_model_for_cifar_takes_other_images(data, size, name):
    for split, label in np.ndindex(2, 10):
        append(data / f"{('train', 'test')[split]}/{label}/0.png", png(0, size))
    assert image_task.data_set_of(recipe("cifar10", data, model_options={"pretrained": True})) is DATA_SETS[name]


@pytest.mark.parametrize(
    ("kind", "source"),
    [(migrate.LayoutOf10, "test/"), (migrate.LayoutOf12, "val_few.csv"), (layouts.Layout, "Val/")],
)
def test_a_run_without_a_record_keeps_the_rules_that_it_began_with(data, kind, source):
    for split in ("train", "Val", "holdout", "test"):
        write(data, split + "/{label}/{id}.png")
    append(data / "val_few.csv", b"file,label\ntest/car/000.png,car\n")
    assert f"{data}/{source}" in layouts.find_parts(data, kind=kind)[1].source


@pytest.mark.parametrize(
    ("row", "age", "is_read"),
    [("{id},{label},1", 60, True), ("{id},{label},1", -60, False), ("{id},kind{part},1", -60, True)],
    ids=["there at the start", "written by the run", "copied, with classes that no folder has"],
)
def test_a_run_that_takes_any_table_skips_only_its_own_predictions(data, tmp_path, row, age, is_read):
    append(tmp_path / "run/config.yaml", b"")
    write(data, "{label}/{id}.png", "classes.csv", "file,class,probability", row)
    written = (tmp_path / "run/config.yaml").stat().st_mtime - age
    os.utime(data / "classes.csv", (written, written))
    train, _ = layouts.find_parts(data, kind=migrate.LayoutOf12, run=tmp_path / "run")
    assert train.tables == (("classes.csv",) if is_read else ())


def test_numbered_classes_have_their_names_in_every_split_unless_the_column_is_named(data):
    write(data, "{split}/kind{part}/{id}.png", "{split}.csv", "file,label", "{id},{part}")
    names = ("kind0", "kind1", "kind2")
    train, heldout = find(data)
    assert train.classes == find(data, manifests=list(train.tables))[0].classes == names
    for place in (data, data / "val.csv"):
        assert contents(layouts.read_split(place, None, names)) == contents(heldout)
        assert layouts.read_split(place, None, "012").labels.tolist() == heldout.labels.tolist()
    assert find(data, label_column="label")[0].classes == ("0", "1", "2")


def test_a_table_that_does_not_fit_the_validation_folders_is_named(data):
    write(data, "{split}/{label}/{id}.png")
    append(data / "train.csv", b"file,label\n000,fox\n001,fox\n002,deer\n003,deer\n")
    line = error_line(DataError, find, data)
    assert "train.csv" in line and "data_options.manifests" in line


def test_each_name_gives_its_own_split(data):
    names = ["train", "holdout", "test", "test2"]
    append(data / "table/labels.csv", b"file,label,split\n")
    for number, (name, label) in enumerate(product(names, "ab")):
        append(data / f"folders/{name}/{label}/0.png", png(number))
        append(data / f"table/{number}.png", png(number))
        append(data / "table/labels.csv", f"{number}.png,{label},{name}\n".encode())
    for root, (index, name) in product(data.iterdir(), enumerate(names)):
        assert contents(layouts.read_split(root, name, "ab")) == [("a", 2 * index), ("b", 2 * index + 1)]
        assert "no test3 split" in error_line(DataError, layouts.read_split, root, "test3", "ab")
    train, heldout = find(data / "folders")
    assert heldout.root.name == "test" and "holdout" in train.remarks[0]


def strays(files: list[str]) -> dict[str, bytes]:
    """Return what people leave beside these images. Every label in it is "car"."""

    def table(header: str, cells: str, count: int | None = None) -> bytes:
        return "\n".join([header, *(f"{file},{cells}" for file in files[:count])]).encode()

    predictions, errors = table("file,class,probability", "car,0.9"), table("file,label,predicted", "car,train", 3)
    return {
        **dict.fromkeys(["classes.csv", "eval.csv", "test.csv", "out/all.csv"], predictions),
        **dict.fromkeys(["val_errors.csv", "train_check.csv", "results/val.csv"], errors),
        **dict.fromkeys(["notes.csv", "test_results.csv", "to_review.csv"], table("file,label", "car", 2)),
        **dict.fromkeys(["README.md", "notes/todo.txt", "labels.txt", "scripts/split.py"], b"car\ntrain\n"),
        **dict.fromkeys(["confusion.png", "results/worst/1.png", "plots/loss.png", "val_errors/car/x.png"], png(255)),
        "training_log.csv": b"epoch,loss\n1,0.5\n",
        "eval_results.json": b'{"accuracy": 0.9}',
        "sizes.tsv": b"file\twidth\n000.png\t4\n",
        "budget.xlsx": b"PK\3\4\xff",
    }


@pytest.mark.parametrize(
    "layout",
    [
        ["{label}/{id}.png"],
        ["archive/{label}/{id}.png"],
        ["train/{label}/{id}.png"],
        ["{Split}/{label}/{id}.png"],
        ["{split}/{label}/{id}.png"],
        ["images/{id}.png", "labels.csv", "file,label", "{id},{label}"],
        ["{split}_images/{id}.png", "{split}.csv", "file,label", "{id},{label}"],
    ],
)
def test_what_people_leave_in_a_data_folder_changes_nothing(tmp_path, layout, soak):
    for seed in range(40 if soak else 3):
        data, rng = write(tmp_path / str(seed), *layout), random.Random(seed)
        before = [(part.classes, contents(part)) for part in find(data)]
        files = sorted(str(path.relative_to(data)) for path in data.rglob("*.png"))
        left = list(strays(rng.sample(files, len(files))).items())
        run = rng.choice(["first", "runs/first", "test1"])
        for name, content in ("config.yaml", b""), ("metrics.jsonl", b"{}"), ("report/loss.png", png(254)):
            append(data / run / name, content)
        for name, content in rng.sample(left, 5 if seed else len(left)):
            append(data / name, content)
        assert [(part.classes, contents(part)) for part in find(data)] == before, seed


@pytest.mark.parametrize("image", ["{label}/{id}.png", "{split}/{label}/{id}.png"])
@pytest.mark.parametrize(
    ("table", "header", "row", "counts"),
    [
        ("labels.csv", "file,label", "{id},kind{part}", True),
        ("labels_old.csv", "file,label", "{id},kind{part}", False),
        ("labels.csv", "ClassId,Name", "{part},kind{part}", False),
        ("labels.csv", "file,label,predicted", "{id},kind{part},car", True),
        ("metadata.csv", "file,width", "{id},4", False),
        ("train.csv", "file,label,class", "{id},a,b", False),
        ("annotations.csv", "file,label", "{id},wheel\n{id},door", False),
    ],
)
def test_beside_class_folders_a_table_must_be_usable_and_have_a_known_name(data, image, table, header, row, counts):
    train, _ = find(write(data, image, table, header, row))
    assert train.classes == (("kind0", "kind1", "kind2") if counts else CLASSES)
    assert counts or len([line for line in train.remarks if table in line and "data_options.manifests" in line]) == 1


def test_a_class_may_be_named_like_a_stray_folder(data):
    append(write(data, "{label}/{id}.png") / "results/0.png", png(255))
    assert "manifests=[]" in find(data)[0].remarks[0]
    assert find(data, manifests=[])[0].classes == ("car", "results", "train")


def test_images_and_their_masks_are_no_classes(data):
    write(write(data, "images/{id}.png"), "annotations/masks/{id}.png")
    assert "metadata.csv" in error_line(DataError, find, data)
    assert find(data, manifests=[])[0].classes == ("annotations", "images")


@pytest.mark.parametrize(
    ("table", "row", "options"),
    [
        ("{split}.txt", "{split}/{id}.png {label}", {}),
        ("photos.csv", "{split}/{id}.png,{label}", {}),
        ("{split}.csv", "{id},{part},{label}", {"file_column": 1, "label_column": 3}),
    ],
)
def test_tables_without_a_header_are_read(data, table, row, options):
    write(data, "{split}/{id}.png", table, "", row)
    assert [contents(part) for part in find(data, **options)] == [expected("train"), expected("val")]


def test_the_manuals_script_writes_a_manifest(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write(tmp_path / "photos", "images/{label}_{id}.jpg")
    exec((REPOSITORY / "docs/data.md").read_text().partition("```python")[2].partition("```")[0], {})
    assert sorted(sample for part in find(Path("photos")) for sample in contents(part)) == expected("train", "val")


def test_one_hot_columns_are_labels(data):
    rows = [f"{s['id']},{s['n'] % 2}.0,{1 - s['n'] % 2}.0,{s['n']},{s['split']}\n" for s in SAMPLES]
    append(write(data, "images/{id}.png") / "truth.csv", "".join(["image,train,car,age,split\n", *rows]).encode())
    assert [contents(part) for part in find(data)] == [expected("train"), expected("val")]
    append(data / "truth.csv", b"000,1,1,7,train\n")
    assert "000 has several labels (train, car)" in error_line(DataError, find, data)


def test_copies_and_groups_stay_on_one_side(data):
    """Images n and n + 100 are identical, and a patient has four images of two classes."""
    append(data / "labels.csv", b"file,label,patient_id\n")
    for n in range(200):
        append(data / f"{n}.png", png(n % 100))
        append(data / "labels.csv", f"{n}.png,{CLASSES[n % 2]},p{n // 4}\n".encode())

    def on_both_sides(size: int, **options) -> set[int]:
        train, heldout = ([level // size for _, level in contents(part)] for part in find(data, **options))
        assert 16 <= len(heldout) <= 24
        return set(train) & set(heldout)

    assert on_both_sides(1, find_copies=False) and not on_both_sides(1)
    assert on_both_sides(4, group_column="")
    assert not on_both_sides(4) and not on_both_sides(4, group_column="patient_id")
    assert "the same patient_id stay on one side" in find(data)[0].remarks[0]

    earlier = layouts.find_parts(data, kind=migrate.LayoutOf25)
    assert contents(earlier[1]) == contents(find(data, group_column="")[1])


def test_copies_of_a_validation_split_are_not_trained_on(data):
    write(data, "{split}/{label}/{id}.png")
    append(data / "train/car/again.png", png(30))
    assert [len(part.files) for part in find(data)] == [30, 10]
    assert len(layouts.find_parts(data, kind=migrate.LayoutOf25)[0].files) == 31


def test_without_copies_the_names_alone_decide():
    rng = np.random.default_rng(0)
    names, labels = rng.integers(0, 400, 500).astype(bytes), np.sort(rng.integers(0, 7, 500))
    held = splits.held_out_by_class(names, labels, [np.arange(500)])
    for own in (labels == label for label in range(7)):
        assert np.flatnonzero(held[own]).tolist() == sorted(splits.held_out(names[own].tolist()))
