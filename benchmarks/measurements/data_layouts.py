"""Measure the images per second of each layout, and the start of a run with a large manifest.

python -m benchmarks.measurements.data_layouts --images CLASS_FOLDERS --output results/data-layouts.md
"""

import multiprocessing
import os
import re
import shutil
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import numpy as np

from benchmarks.cv.loading import class_folders, layouts, recorded
from benchmarks.cv.loading.image_files import ImageFiles
from horovod_dpsgd.system import machine
from horovod_dpsgd.terminal.command_line import RaisingParser, exit_on_user_error

REPEATS = 3
IMAGES = 2000
BATCH = 32
SIZE = 64
RANKS = 8
LAYOUTS = ("class folders", "Kaggle", "imagefolder", "Parquet")


def write_layouts(images: ImageFiles, root: Path) -> None:
    from pyarrow import Table, csv, parquet

    samples = np.random.default_rng(0).permutation(len(images.files))[:IMAGES].tolist()
    names = [f"{n}{images.path(n).suffix}" for n in samples]
    labels = images.labels[samples]
    for sample, name, label in zip(samples, names, labels, strict=True):
        for folder in (f"class folders/{label}", "Kaggle/train_images", "imagefolder/train"):
            (root / folder).mkdir(parents=True, exist_ok=True)
            shutil.copyfile(images.path(sample), root / folder / name)
    csv.write_csv(Table.from_pydict({"id": samples, "label": labels}), root / "Kaggle/train.csv")
    csv.write_csv(Table.from_pydict({"file_name": names, "label": labels}), root / "imagefolder/train/metadata.csv")
    files = [{"bytes": images.path(n).read_bytes(), "path": name} for n, name in zip(samples, names, strict=True)]
    (root / "Parquet").mkdir()
    parquet.write_table(Table.from_pydict({"image": files, "label": labels}), root / "Parquet/train.parquet")


def throughput(root: Path) -> np.ndarray:
    """Return images per second, [layouts, repeats]. Layouts alternate by batch, so other load slows all alike."""
    from benchmarks.cv.loading.images import BatchRequest
    from benchmarks.cv.loading.on_disk import OnDiskImages
    from benchmarks.cv.loading.preprocessing import CenterCrop
    from benchmarks.cv.loading.views import ReducedViews

    views = ReducedViews(CenterCrop(SIZE, SIZE))
    parts = [OnDiskImages(layouts.find_parts(root / name)[0], views, workers=0) for name in LAYOUTS]
    seconds = np.zeros((len(parts), 1 + REPEATS))
    count = len(parts[0])
    for epoch in range(1 + REPEATS):  # the first warms up
        for seed, samples in enumerate(np.array_split(np.random.default_rng(epoch).permutation(count), count // BATCH)):
            for layout in np.roll(range(len(parts)), seed):
                begin = time.perf_counter()
                next(parts[layout].batches([BatchRequest(samples, seed)]))
                seconds[layout, epoch] += time.perf_counter() - begin
    return count / seconds[:, 1:]


def write_large(image: Path, root: Path, rows: int) -> None:
    """Write Kaggle's layout with 1,000 classes and ids without folder or suffix, which take longest to find."""
    (root / "train_images").mkdir(parents=True)
    with (root / "train.csv").open("w") as table:
        print("id,label", file=table)
        for row in range(rows):
            path = f"{root}/train_images/photo_{row:010}{image.suffix}"
            if row % 10_000 == 0:  # file systems limit the links to a file
                original = shutil.copyfile(image, path)
            else:
                os.link(original, path)
            print(f"photo_{row:010},n{row % 1000:08}", file=table)


def start(root: Path, rank: int) -> tuple[float, float]:
    """Return the CPU seconds and the megabytes that finding and recording the images add to this process at its peak.

    The ranks share the pages of mapped files, so these count only for the first.
    """

    def used() -> np.ndarray:
        peak, mapped = map(int, re.findall(r"(?:VmHWM|RssFile):\s*(\d+)", Path("/proc/self/status").read_text()))
        return np.array([time.process_time(), (peak - mapped if rank else peak) * 1024 / 1e6])

    layouts.find_parts(root.with_name(LAYOUTS[0]))  # loads the modules that any layout needs
    before = used()
    parts = layouts.find_parts(root)
    if rank == 0:
        recorded.make_record(root, *parts).save(root.parent)
    seconds, megabytes = used() - before
    return seconds, megabytes


def starts(root: Path, cache: Path) -> dict[str, np.ndarray]:
    """Return the costs for a host's first rank, which reads the manifest, for each other rank, and for their sum."""
    costs = np.zeros((2, REPEATS, 2))
    for repeat in range(REPEATS):
        shutil.rmtree(cache)
        for rank in range(2):
            with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
                costs[rank, repeat] = process.submit(start, root, rank).result()
    return {"first rank": costs[0], "each other rank": costs[1], f"sum of {RANKS}": costs[0] + (RANKS - 1) * costs[1]}


@exit_on_user_error()
def main() -> None:
    # Not at the top, where the processes whose memory is measured would import them too
    from horovod_dpsgd.report.table import markdown, median_and_range
    from horovod_dpsgd.training.startup.versions import versions
    from horovod_dpsgd.training.storage.run_log import git_revision

    parser = RaisingParser(description=__doc__)
    parser.add_argument("--images", type=Path, required=True, metavar="DIR", help="a folder of class folders")
    parser.add_argument("--rows", type=int, default=1_000_000, help="of the large manifest (default: a million)")
    parser.add_argument("--output", type=Path, metavar="FILE", help="also write the page to this file")
    args = parser.parse_args()
    images = class_folders.find(args.images)
    with tempfile.TemporaryDirectory() as scratch:
        root = Path(scratch)
        os.environ["XDG_CACHE_HOME"] = str(root / "cache")
        write_layouts(images, root)
        rates = throughput(root)
        write_large(images.path(0), root / "large", args.rows)
        costs = starts(root / "large", root / "cache")
    by_layout = zip(LAYOUTS, rates, strict=True)
    rate_rows = [[name, median_and_range(own, 0), median_and_range(own / rates[0])] for name, own in by_layout]
    cost_rows = [[name, median_and_range(own.T[0], 1), median_and_range(own.T[1], 0)] for name, own in costs.items()]
    lines = [
        "# Reading images in each layout\n",
        f"    python -m benchmarks.measurements.data_layouts"
        f" --images {'/'.join(args.images.parts[-2:])} --rows {args.rows}\n",
        f"{machine.in_words()}; PyTorch {versions()['torch']}; commit {git_revision()}.",
        f"Median and range of {REPEATS}. One process decodes and augments to {SIZE} pixels, from the page cache.\n",
        markdown(["layout", "images per second", "relative (goal: 0.9)"], rate_rows),
        f"\nWhat a manifest of {args.rows:,} rows adds to a host's first start (shared pages count once):\n",
        markdown(["", "CPU seconds (goal: 30)", "peak MB (goal: 500)"], cost_rows),
    ]
    page = "\n".join(lines)
    print(page)
    if args.output:
        args.output.write_text(f"{page}\n")


if __name__ == "__main__":
    main()
