"""Compare the images per CPU second of our training loader and of timm's, with the same augmentation.

    python -m benchmarks.measurements.image_speed [FOLDER ...]

Each FOLDER has JPEG files in class folders. By default, files like ImageNet's and like a phone's photos are generated.
Both loaders run in this thread, take turns, and deliver batches of uint8 pixels.
"""

import os
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median

import numpy as np
import timm.data
import torch
from PIL import Image

from benchmarks.cv.loading import class_folders
from benchmarks.cv.loading.image_files import ImageFiles
from benchmarks.cv.loading.images import BatchRequest
from benchmarks.cv.loading.on_disk import OnDiskImages
from benchmarks.cv.loading.preprocessing import CenterCrop, shorter_side
from benchmarks.cv.loading.views import ReducedViews
from horovod_dpsgd.report.table import median_and_range
from horovod_dpsgd.system import machine
from horovod_dpsgd.terminal import installed
from horovod_dpsgd.terminal.command_line import OneLineParser
from horovod_dpsgd.training.storage.run_log import git_revision

SIZE = 224
BATCH = 64
REPEATS = 7
# The number and size of the files, and the noise that gives them about as many bytes as real ones have
GENERATED = {"500 x 375 pixels": (128, (500, 375), 20), "12 megapixels": (8, (4032, 3024), 4)}


def write_jpegs(folder: Path, count: int, size: tuple[int, int], noise: float) -> Path:
    rng = np.random.default_rng(0)
    grain = rng.normal(0, noise, (size[1], size[0], 1)).round().astype(np.int16)
    for number in range(count):
        blotches = Image.fromarray(rng.integers(0, 256, (24, 32, 3), np.uint8)).resize(size)
        path = folder / f"class-{number % 2}" / f"{number}.jpg"
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray((np.asarray(blotches) + grain).clip(0, 255).astype(np.uint8)).save(path, quality=92)
    return folder


def our_epoch(files: ImageFiles) -> int:
    images = OnDiskImages(files, ReducedViews(CenterCrop(SIZE, shorter_side(SIZE))), workers=0)
    requests = (BatchRequest(samples.numpy(), torch.seed()) for samples in torch.randperm(len(images)).split(BATCH))
    return sum(len(labels) for _, labels in images.batches(requests))


def rate(epoch: Callable[[], int]) -> float:
    start = time.process_time()
    return epoch() / (time.process_time() - start)


def compare(folder: Path) -> None:
    """Print the rows of the table for one folder."""
    files = class_folders.find(folder)
    data = timm.data.ImageDataset(str(folder))
    in_process = {"num_workers": 0, "persistent_workers": False, "device": torch.device("cpu")}
    # The outer loader only normalizes, which both do on the GPU
    loader = timm.data.create_loader(
        data, (3, SIZE, SIZE), min(BATCH, len(data)), is_training=True, color_jitter=None, **in_process
    ).loader
    epochs = lambda: sum(len(labels) for _, labels in loader), partial(our_epoch, files), partial(our_epoch, files)
    rates = []
    for _ in range(REPEATS):
        with tempfile.TemporaryDirectory() as empty_cache:
            os.environ["XDG_CACHE_HOME"] = empty_cache
            rates.append([rate(epoch) for epoch in epochs])
    theirs, first, later = np.transpose(rates)
    name = f"{folder.name}, {median(size for _, size, _ in files.state()) / 1000:,.0f} kB"
    for epoch, ours in (("first", first), ("later", later)):
        ratio = median_and_range(list(ours / theirs), 2)
        print(f"| {name} | {epoch} | {median(theirs):.1f} | {median(ours):.1f} | {ratio} |", flush=True)


def main() -> None:
    p = OneLineParser(description=__doc__)
    p.add_argument("folders", type=Path, nargs="*", metavar="FOLDER")
    args = p.parse_args()
    torch.set_num_threads(1)  # as in a DataLoader's worker
    versions = ", ".join(f"{name} {installed.version(name)}" for name in ("torch", "pillow", "timm"))
    print(f"{machine.in_words()}; {versions}; commit {git_revision()}\n")
    print(f"| JPEG files | epoch | timm | ours | ours / timm, median (range) of {REPEATS} |\n|---|---|---|---|---|")
    with tempfile.TemporaryDirectory() as scratch:
        for folder in args.folders or [write_jpegs(Path(scratch, name), *kind) for name, kind in GENERATED.items()]:
            compare(folder)


if __name__ == "__main__":
    main()
