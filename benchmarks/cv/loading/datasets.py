"""Describe the image data sets, and find each in --data-dir. docs/data.md shows their layouts."""

import hashlib
import pickle
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np

from benchmarks.common.cache import fingerprint
from benchmarks.common.loading.listing import subfolders
from benchmarks.cv import mnist
from benchmarks.cv.loading import folder_roles, idx, layouts
from benchmarks.cv.loading.augment import CropAndFlip
from benchmarks.cv.loading.decoding import to_decode
from benchmarks.cv.loading.image_files import ImageFiles
from benchmarks.cv.loading.in_memory import Decoded, Source
from benchmarks.cv.loading.pixels import read_image
from benchmarks.cv.loading.recorded import Search, folder_of
from horovod_dpsgd.errors import DataError

Color = tuple[float, ...]  # one number for each channel


class DataSetFiles(NamedTuple):
    """A data set on this machine.

    Attributes:
        title: Its name for the result.
        train, heldout: The files of the two parts.
        remarks: Lines to show the user before training.
        classes: Their names, if they are known and the parts are no `ImageFiles`.
        root: The folder that was searched, if they are.
        split: That of the held-out part, if it is no `ImageFiles`.
    """

    title: str
    train: Source | ImageFiles
    heldout: Source | ImageFiles
    remarks: tuple[str, ...] = ()
    classes: tuple[str, ...] = ()
    root: Path = Path()
    split: str = "test"


@dataclass(frozen=True)
class DataSet:
    """The properties of a data set that are known before its files are found.

    Attributes:
        samples, classes: Those of its synthetic form.
        size: Pixels per side, unless data_options.image_size sets another.
        mean, std: Those of pixels in [0, 1].
        find: Returns the files, given --data-dir, whether a download is allowed and the `Search`. Raises DataError if
            they are missing.
    """

    title: str
    samples: int
    classes: int
    channels: int
    size: int
    mean: Color
    std: Color
    augmentation: CropAndFlip  # of images in memory; images read from disk are augmented as ImageNet is
    find: Callable[[Path | None, bool, Search], DataSetFiles]
    any_size: bool = False  # images differ in size, and are resized and cropped to one


# ---- CIFAR-10 ----

CIFAR_IMAGES = 50_000  # to train on
CIFAR_CLASSES = ("airplane", "automobile", "bird", "cat", "deer", "dog", "frog", "horse", "ship", "truck")
CIFAR_HELP = (
    "get cifar-10-python.tar.gz from https://www.cs.toronto.edu/~kriz/cifar.html and unpack it there, so that "
    "DIR/cifar-10-batches-py/data_batch_1 exists; or put image files there as DIR/train/CLASS/*.png and "
    "DIR/test/CLASS/*.png"
)


def _read_cifar(folder: Path, md5: dict[str, str]) -> Decoded:
    """Decode the official pickled batches of 10,000 images in `folder`. md5: the checksum of each, by file name."""
    batches = []
    for name, checksum in md5.items():
        content = idx.unpacked(folder / name)
        if hashlib.md5(content, usedforsecurity=False).hexdigest() != checksum:
            raise DataError(f"{folder / name} is damaged ({len(content)} bytes, wrong MD5): unpack it again")
        batches.append(pickle.loads(content, encoding="latin1"))  # safe: the MD5 shows that it is the official file
    pixels = np.concatenate([batch["data"] for batch in batches]).reshape(-1, 3, 32, 32)
    return Decoded(pixels, np.concatenate([batch["labels"] for batch in batches]).astype(np.int64))


def cifar_batches() -> tuple[dict[str, str], dict[str, str]]:
    """Return the MD5 of each file of the training part and of the held-out part, by file name."""
    from torchvision.datasets import CIFAR10  # imported here because it takes seconds

    return dict(CIFAR10.train_list), dict(CIFAR10.test_list)


def holds_cifar10(data_dir: Path) -> bool:
    """Return whether a folder has CIFAR-10's batches, or two splits of ten class folders with images of its size."""
    roots = _roots(data_dir, "cifar10", "cifar10-jpeg", "cifar-10-batches-py")
    if len(roots) > 1 or any(data_dir.glob("data_batch_?")):
        return True
    heldout = [data_dir / name for name in ("test", "val", "valid", "validation") if (data_dir / name).is_dir()]
    classes = subfolders(data_dir / "train") if (data_dir / "train").is_dir() else []
    if len(classes) != len(CIFAR_CLASSES) or not any(map(subfolders, heldout)):
        return False
    for path in sorted(classes[0].rglob("*")):
        with suppress(DataError):  # a damaged file is reported when the images are read
            return read_image(path).size == (32, 32)
    return False


def find_cifar10(data_dir: Path | None, may_fetch: bool, search: Search) -> DataSetFiles:
    data_dir = _given(data_dir, "cifar10", CIFAR_HELP)
    roots = _roots(data_dir, "cifar10", "cifar10-jpeg")
    for folder in [folder for root in roots for folder in (root / "cifar-10-batches-py", root)]:
        if not any(folder.glob("*_batch*")):
            continue
        parts = cifar_batches()
        missing = [name for md5 in parts for name in md5 if not (folder / name).is_file()]
        if missing:
            raise DataError(f"CIFAR-10 in {folder} is incomplete: {', '.join(missing)} missing; {CIFAR_HELP}")
        train, heldout = (
            Source(fingerprint(folder / name for name in md5), partial(_read_cifar, folder, md5)) for md5 in parts
        )
        return DataSetFiles("CIFAR-10", train, heldout, classes=CIFAR_CLASSES)
    root = next((root for root in roots if (root / "train").is_dir()), None)
    if root is None:
        raise DataError(f"--data-dir {data_dir} does not hold CIFAR-10: {CIFAR_HELP}")
    images, others = layouts.find_parts(root, ("test", "valid"), layouts.FOLDERS_ONLY, may_hold_out=False)
    if len(images.classes) != 10:
        raise DataError(
            f"{images.root} has {len(images.classes)} class folders, CIFAR-10 has 10; task folder accepts any number"
        )
    _check_number(images, "CIFAR-10", CIFAR_IMAGES)
    jpeg = images.path(0).suffix.lower() in (".jpg", ".jpeg")
    title = "CIFAR-10 (JPEG re-encoded)" if jpeg else "CIFAR-10 (image files)"
    remarks = images.remarks + others.remarks
    train, heldout = (to_decode(part, 32, cut=False) for part in (images, others))
    return DataSetFiles(title, train, heldout, remarks, images.classes, split=others.split)


# ---- MNIST, Fashion-MNIST, and others in files of the same names ----

FASHION_HELP = (
    "get the four files from https://github.com/zalandoresearch/fashion-mnist and put them there as "
    "DIR/FashionMNIST/raw/train-images-idx3-ubyte.gz and so on; or "
    "torchvision.datasets.FashionMNIST(DIR, download=True) does both"
)
IDX_HELP = "DIR/train-images-idx3-ubyte and so on, or DIR/raw/..., are expected, each raw or .gz"
FASHION_CLASSES = (
    "T-shirt/top", "Trouser", "Pullover", "Dress", "Coat", "Sandal", "Shirt", "Sneaker", "Bag", "Ankle boot"
)  # fmt: skip
FASHION_LABELS = {  # the first of each part: no checksums of the uncompressed files are published
    "train": [9, 0, 0, 3, 0, 2, 7, 2, 5, 5, 0, 9, 5, 5, 7, 9, 1, 0, 6, 4],
    "t10k": [9, 2, 1, 1, 6, 1, 4, 6, 5, 7, 4, 5, 7, 3, 4, 1, 2, 4, 8, 0],
}


def find_fashion_mnist(data_dir: Path | None, may_fetch: bool, search: Search) -> DataSetFiles:
    data_dir = _given(data_dir, "fashion-mnist", FASHION_HELP)
    parts = _idx_files(data_dir, "Fashion-MNIST", FASHION_HELP, "FashionMNIST/raw")
    for name, (_, labels) in parts.items():
        content = idx.unpacked(labels)
        if hashlib.sha256(content).hexdigest() in mnist.MNIST_SHA256.values():
            raise DataError(f"{labels} is a file of MNIST, not of Fashion-MNIST; use task mnist-images")
        if idx.parse(content, labels, 1)[: len(FASHION_LABELS[name])].tolist() != FASHION_LABELS[name]:
            raise DataError(
                f"{labels} is not of Fashion-MNIST, but of another data set with files of these names, as KMNIST "
                "has them: use --set task=idx"
            )
    return _idx_data_set("Fashion-MNIST", parts)._replace(classes=FASHION_CLASSES)


def find_idx(data_dir: Path | None, may_fetch: bool, search: Search) -> DataSetFiles:
    data_dir = _given(data_dir, "idx", IDX_HELP)
    parts = _idx_files(data_dir, "images as IDX files", IDX_HELP)
    folder = data_dir.resolve()
    return _idx_data_set(folder.parent.name if folder.name == "raw" else folder.name, parts)


def _idx_files(data_dir: Path, title: str, help_line: str, *places: str) -> dict[str, list[Path]]:
    """Return the files of both parts, from one of `places`, raw/ or `data_dir`. Raises DataError for a missing one."""
    folder = next((root for root in _roots(data_dir, *places, "raw") if any(root.glob("t*-ubyte*"))), data_dir)
    missing = [name for names in idx.PARTS.values() for name in names if not idx.find(folder, name)]
    if missing:
        raise DataError(f"--data-dir {data_dir} does not hold {title}: no {missing[0]}; {help_line}")
    return {part: [idx.find(folder, name)[0] for name in names] for part, names in idx.PARTS.items()}


def _idx_data_set(title: str, parts: dict[str, list[Path]]) -> DataSetFiles:
    def read(files: list[Path]) -> Decoded:
        images, labels = idx.labelled({path: idx.unpacked(path) for path in files})
        return Decoded(images[:, None], labels)

    train, heldout = (Source(fingerprint(files), partial(read, files)) for files in parts.values())
    return DataSetFiles(title, train, heldout)


def find_mnist(data_dir: Path | None, may_fetch: bool, search: Search) -> DataSetFiles:
    source = mnist.find_mnist(data_dir, allow_download=may_fetch)

    def read(part: int) -> Decoded:
        images, labels = mnist.load_mnist(source)[part]
        return Decoded(images[:, None].numpy(), labels.numpy())

    state = fingerprint(sorted(path for path in source.path.iterdir() if path.is_file()))
    train, heldout = (Source((state, part), partial(read, part)) for part in (0, 1))
    return DataSetFiles("MNIST", train, heldout)


# ---- folders of images ----

IMAGENET_HELP = (
    "get ILSVRC2012 from https://image-net.org (it needs an account) and put its images there as "
    "DIR/train/CLASS/*.JPEG and DIR/val/CLASS/*.JPEG, CLASS being names like n01440764"
)
FOLDER_HELP = "images are expected in DIR/CLASS/, in DIR/train/CLASS/ and DIR/val/CLASS/, or with a table of labels"


def find_imagenet(data_dir: Path | None, may_fetch: bool, search: Search) -> DataSetFiles:
    data_dir = _given(data_dir, "imagenet", IMAGENET_HELP)
    roots = _roots(data_dir, "imagenet", "ILSVRC/Data/CLS-LOC")
    root = next((root for root in roots if (root / "train").is_dir()), roots[0])
    if not (root / "train").is_dir() and not any(root.rglob("train*")):
        raise DataError(f"--data-dir {data_dir} does not hold ImageNet-1K: no train/ there; {IMAGENET_HELP}")
    train, heldout = search.parts(root, ("valid",), may_hold_out=False)
    if len(train.classes) != IMAGENET.classes:
        raise DataError(f"{train.root} has {len(train.classes)} class folders, not 1,000; task folder accepts any")
    _check_number(train, IMAGENET.title, IMAGENET.samples)
    return DataSetFiles(IMAGENET.title, train, heldout, train.remarks + heldout.remarks, root=root)


def find_folder(data_dir: Path | None, may_fetch: bool, search: Search) -> DataSetFiles:
    if not (data_dir and data_dir.is_file()):  # a file is a manifest
        data_dir = _given(data_dir, "folder", FOLDER_HELP)
        if not any(data_dir.glob("*")):
            raise DataError(f"--data-dir {data_dir} is empty; {FOLDER_HELP}")
    train, heldout = search.parts(data_dir)
    if len(train.classes) == 1:
        problem = f"{train.root} has a single class folder, {train.classes[0]}"
        advice = f"if the classes are folders in it, move them up, or else {folder_roles.MANIFEST}"
        raise DataError(f"{problem}, and training needs two or more: {advice}")
    title = f"{data_dir.resolve().name} ({len(train.classes)} classes)"
    return DataSetFiles(title, train, heldout, train.remarks + heldout.remarks, root=folder_of(data_dir))


def _check_number(train: ImageFiles, title: str, most: int) -> None:
    """Raise DataError for more images than the data set has: CINIC-10, for one, has the classes of CIFAR-10."""
    if len(train.files) > most:
        raise DataError(
            f"{train.root} has {len(train.files):,} images, {title} has {most:,}: task folder accepts any number"
        )


def _given(data_dir: Path | None, task: str, help_line: str) -> Path:
    if data_dir is None:
        raise DataError(f"task {task} needs --data-dir DIR (or --synthetic): {help_line}")
    if not data_dir.is_dir():
        raise DataError(f"--data-dir {data_dir} is not a folder; {help_line}")
    return data_dir


def _roots(data_dir: Path, *names: str) -> list[Path]:
    """Return the folders that may hold a data set: those with its names in `data_dir`, and `data_dir` itself."""
    return [*(data_dir / name for name in names if (data_dir / name).is_dir()), data_dir]


IMAGENET = DataSet(
    title="ImageNet-1K", samples=1_281_167, classes=1000, channels=3, size=224,
    mean=(0.485, 0.456, 0.406), std=(0.229, 0.224, 0.225),  # pytorch/examples, imagenet/main.py
    augmentation=CropAndFlip(0, True), find=find_imagenet, any_size=True,
)  # fmt: skip
DATA_SETS = {
    "cifar10": DataSet(
        title="CIFAR-10", samples=50_000, classes=10, channels=3, size=32,
        mean=(0.4914, 0.4822, 0.4465), std=(0.2023, 0.1994, 0.2010),  # kuangliu/pytorch-cifar, main.py
        augmentation=CropAndFlip(4, True), find=find_cifar10,
    ),
    "fashion-mnist": DataSet(
        title="Fashion-MNIST", samples=60_000, classes=10, channels=1, size=28,
        mean=(0.2860,), std=(0.3530,),  # commonly used values; not computed here
        augmentation=CropAndFlip(2, True), find=find_fashion_mnist,
    ),
    "idx": DataSet(
        title="images of 28 x 28", samples=60_000, classes=10, channels=1, size=28,
        mean=(0.2,), std=(0.35,),  # our own choice: near those of all data sets of this kind
        augmentation=CropAndFlip(2, False), find=find_idx,
    ),
    "mnist-images": DataSet(
        title="MNIST", samples=60_000, classes=10, channels=1, size=28,
        mean=(0.1307,), std=(0.3081,),  # tests/cv/test_mnist.py computes them
        augmentation=CropAndFlip(2, False), find=find_mnist,
    ),
    "imagenet": IMAGENET,
    "folder": replace(
        IMAGENET, title="folder", samples=10_000, classes=10, find=find_folder,
        augmentation=CropAndFlip(0, False),  # a mirrored arrow, letter or X-ray may be of another class
    ),
}  # fmt: skip
