"""Images in folders of classes, which also hold files of the operating system."""

from __future__ import annotations

import unicodedata
from pathlib import Path

import numpy as np
import pytest
from support.images import RAMP, write

from benchmarks.cv.loading import class_folders, layouts
from horovod_dpsgd.errors import DataError


def some_images(root: Path, *names: str) -> None:
    for name in names:
        write(root / name, (255 * RAMP).astype(np.uint8))


def test_what_systems_leave_is_neither_image_nor_class(tmp_path):
    some_images(tmp_path, "cat/0.png", "dog/0.png")
    some_images(
        tmp_path, "cat/.ipynb_checkpoints/0-checkpoint.png", "cat/@eaDir/0.png/SYNOPHOTO_THUMB_M.jpg",
        ".@__thumb/0.png", "__MACOSX/cat/0.png", "@Recycle/0.png", "#recycle/cat/0.png", "$RECYCLE.BIN/0.png",
        "lost+found/0.png",
    )  # fmt: skip
    (tmp_path / "System Volume Information").mkdir()
    for name in ("._0.png", ".DS_Store", "Thumbs.db", "desktop.ini", "0.png:Zone.Identifier", "Icon\r"):
        (tmp_path / "cat" / name).write_bytes(b"\0\5\x16\7")
        (tmp_path / name).write_bytes(b"\0\5\x16\7")
    found = class_folders.find(tmp_path)
    assert found.classes == ("cat", "dog")
    assert [found.path(sample) for sample in range(2)] == [tmp_path / "cat/0.png", tmp_path / "dog/0.png"]
    assert not found.remarks


def test_a_link_back_adds_no_images_and_no_class(tmp_path):
    for name in ("cat/0.png", "dog/deeper/0.png"):
        write(tmp_path / "disk" / name, np.zeros((8, 8), np.uint8))
    for _ in range(2):  # as `ln -s disk train`, given twice: the second link is in the folder
        link = tmp_path / "train"
        (link / "disk" if link.exists() else link).symlink_to(tmp_path / "disk")
    (tmp_path / "disk" / "dog" / "deeper" / "up").symlink_to("..")
    found = class_folders.find(link)
    assert (found.classes, found.files.tolist()) == (("cat", "dog"), [b"cat/0.png", b"dog/deeper/0.png"])


@pytest.mark.parametrize("name", ["val", "valid", "validation"])
def test_the_validation_part_is_found_by_any_of_its_names_before_the_test_part(tmp_path, name):
    some_images(tmp_path, "train/cat/0.png", f"{name}/cat/0.png", "test/cat/0.png")
    assert layouts.find_parts(tmp_path)[1].root == tmp_path / name
    assert layouts.find_parts(tmp_path, ("test", "valid"))[1].root == tmp_path / "test"  # as CIFAR-10


def test_files_of_other_suffixes_are_counted(tmp_path):
    names = [f"{n}{suffix}" for n, suffix in enumerate([".JPG", ".jpe", ".jfif", ".gif", ".avif", ".png", ".TIFF"])]
    for part in ("train", "val"):
        some_images(tmp_path, *(f"{part}/cat/{name}" for name in names))
    for name in ("a.heic", "b.HEIC", "notes.txt", "README"):
        (tmp_path / "train" / "cat" / name).write_text("x")
    train, heldout = layouts.find_parts(tmp_path)
    assert len(train.files) == len(names)
    (line,) = train.remarks + heldout.remarks
    assert line.endswith("train: left out files without an image suffix: 1 without suffix, 2 .heic, 1 .txt")


def test_images_in_no_class_folder_are_counted(tmp_path):
    some_images(tmp_path, "train/cat/0.png", "train/1.png", "train/2.JPG", "train/._2.JPG.png", "val/cat/0.png")
    (tmp_path / "train" / "notes.csv").touch()
    (line,) = layouts.find_parts(tmp_path)[0].remarks
    assert line.startswith(f"warning: {tmp_path}/train: left out 2 images in no class folder")


def test_a_class_of_other_files_alone_says_which(tmp_path):
    (tmp_path / "cat").mkdir()
    (tmp_path / "cat" / "0.heic").write_text("x")
    with pytest.raises(DataError, match=r"cat has no images \(.*\), only 1 .heic"):
        class_folders.find(tmp_path)


@pytest.mark.parametrize("empty", [False, True])
def test_a_class_that_the_held_out_part_lacks_keeps_its_number(tmp_path, empty):
    some_images(tmp_path, "train/ape/0.png", "train/bee/0.png", "train/cow/0.png", "val/ape/0.png", "val/cow/0.png")
    if empty:
        (tmp_path / "val" / "bee").mkdir()
        (tmp_path / "val" / "new folder").mkdir()
    train, heldout = layouts.find_parts(tmp_path)
    assert (heldout.classes, heldout.labels.tolist()) == (train.classes, [0, 2])
    assert heldout.path(1) == tmp_path / "val/cow/0.png"
    (line,) = train.remarks + heldout.remarks
    assert "val/CLASS/ has no images of bee" in line


def test_tiny_imagenet_as_it_is_published(tmp_path):
    """Its test part, without classes, is not used."""
    some_images(tmp_path, "train/n01/images/n01_0.JPEG", "train/n02/images/n02_0.JPEG", "test/images/test_0.JPEG")
    some_images(tmp_path, *(f"val/images/val_{number}.JPEG" for number in range(3)))
    classes = ("n02", "n01", "n02")
    lines = (f"val_{number}.JPEG\t{name}\t0\t32\t44\t62\n" for number, name in enumerate(classes))
    (tmp_path / "val" / "val_annotations.txt").write_text("".join(lines))
    train, heldout = layouts.find_parts(tmp_path)
    found = {heldout.path(sample).name: train.classes[label] for sample, label in enumerate(heldout.labels)}
    assert found == {"val_0.JPEG": "n02", "val_1.JPEG": "n01", "val_2.JPEG": "n02"}


def test_accents_are_the_same_in_both_of_their_forms(tmp_path):
    composed, apart = (unicodedata.normalize(form, "Käse") for form in ("NFC", "NFD"))
    some_images(tmp_path, f"train/{composed}/0.png", f"train/{apart}/1.png", "train/Zz/0.png", f"val/{apart}/2.png")
    train, heldout = layouts.find_parts(tmp_path)
    assert (len(train.classes), train.labels.tolist(), heldout.labels.tolist()) == (2, [0, 0, 1], [0])
    assert all(part.path(sample).is_file() for part in (train, heldout) for sample in range(len(part.files)))


@pytest.mark.parametrize(
    ("name", "advice"),
    [("n0144076{}.tar", "into a folder of the archive's name"), ("00000{}.tar", "sorted"), ("train-{}.tgz", "sorted")],
)
def test_only_archives_of_one_class_are_to_become_class_folders(tmp_path, name, advice):
    for number in range(2):
        (tmp_path / name.format(number)).touch()
    with pytest.raises(DataError, match=advice):
        class_folders.find(tmp_path)


def test_an_unpacked_shard_is_no_class(tmp_path):
    some_images(tmp_path, "00/a.png", "00/b.png")
    for name in "ab":
        (tmp_path / "00" / f"{name}.cls").write_text("0")
    assert class_folders.find(tmp_path).classes == ("00",)
    (tmp_path / "00" / "b.cls").write_text("1")
    with pytest.raises(DataError, match="00 is not a class"):
        class_folders.find(tmp_path)
