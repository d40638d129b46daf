"""Find or download MNIST, verify it by checksum, and load it as tensors. To see where it comes from on this machine:

    python benchmarks/cv/mnist.py [--data-dir DIR]

If --data-dir is given, it is the only source. Otherwise torchvision downloads the files, once, into the cache.
"""

import hashlib
import logging
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

import torch

from benchmarks.common.cache import cache_folder
from benchmarks.cv.loading import idx
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.terminal.command_line import OneLineParser, exit_on_user_error

log = logging.getLogger(__name__)

# SHA-256 of the uncompressed content, so that it does not matter how a file was compressed. Compressed by gzip -6 with
# the original names and dates, this content has the MD5 that torchvision lists for each official file.
MNIST_SHA256 = {
    "train-images-idx3-ubyte": "ba891046e6505d7aadcbbe25680a0738ad16aec93bde7f9b65e87a2fc25776db",
    "train-labels-idx1-ubyte": "65a50cbbf4e906d70832878ad85ccda5333a97f0f4c3dd2ef09a8a9eef7101c5",
    "t10k-images-idx3-ubyte": "0fa7898d509279e482958e8ce81c8e77db3f2f8254e26661ceb7762c4d494ce7",
    "t10k-labels-idx1-ubyte": "ff7bcfd416de33731a308c3f266cc351222c34898ecbeaf847f06e48f7ec33f2",
}
# torchvision has no timeout of its own. That of all sockets may be set only in a process that has no other work
DOWNLOAD = """
import socket, sys
from torchvision.datasets import MNIST
socket.setdefaulttimeout(8)
MNIST(sys.argv[1], download=True)
"""


class MnistSource(NamedTuple):
    """A folder with the verified files.

    Attributes:
        origin: Where they came from.
    """

    path: Path
    origin: str


class Split(NamedTuple):
    """The training or the test part of MNIST.

    Attributes:
        images: uint8 [N, 28, 28], with background 0.
        labels: int64 [N], the digits 0 to 9.
    """

    images: torch.Tensor
    labels: torch.Tensor


def find_mnist(data_dir: Path | None, cache_dir: Path | None = None, allow_download: bool = True) -> MnistSource:
    """Return `data_dir` or a folder in it. Without one, return the cache, after a download if it lacks the files.

    Several processes may call this at once, because a file enters the cache by an atomic rename. But each of them would
    download the files: call it in one process of each node first, then in the others with allow_download=False.

    Raises DataError if `data_dir` does not hold the four files, or if they cannot be downloaded.
    """
    if data_dir is not None:
        return MnistSource(_search_data_dir(Path(data_dir)), f"--data-dir {data_dir}")
    cache = cache_dir or cache_folder("mnist")
    missing, failures = _check(cache)
    if not missing and not failures:
        return MnistSource(cache, f"cache {cache}")
    for problem in failures:
        log.warning("%s; it has to be downloaded again", problem)
    if allow_download:
        try:
            _fill(cache)
            return MnistSource(cache, "torchvision")
        except DataError as problem:
            failures.append(str(problem))
        except OSError as error:
            where = f"cannot write MNIST to the cache {cache} ({error})"
            raise DataError(f"{where}; set XDG_CACHE_HOME, or give --data-dir") from error
    reasons = "".join(f"; {failure}" for failure in failures)
    raise DataError(f"no MNIST in the cache {cache}{reasons}; give its folder with --data-dir")


def load_mnist(source: MnistSource) -> tuple[Split, Split]:
    """Return the training and the held-out split. Raises DataError, with its name, for a damaged or wrong file."""
    return _load_split(source.path, "train"), _load_split(source.path, "t10k")


def _load_split(folder: Path, prefix: str) -> Split:
    contents = {folder / name: read_verified(folder, name, MNIST_SHA256[name]) for name in idx.PARTS[prefix]}
    return Split(*map(torch.tensor, idx.labelled(contents)))


# ---- files and their checksums ----


def read_verified(folder: Path, name: str, sha256: str) -> bytes:
    """Return the uncompressed content of a file, which may have any of its usual names.

    Raises DataError if no file of these names has the right checksum.
    """
    problem = DataError(f"{folder / name} is missing")
    for path in idx.find(folder, name):
        try:
            content = idx.unpacked(path)
        except DataError as error:
            problem = error
            continue
        if hashlib.sha256(content).hexdigest() == sha256:
            return content
        problem = DataError(f"{path} is damaged ({len(content)} bytes uncompressed, wrong SHA-256)")
    raise problem


def _check(folder: Path) -> tuple[list[str], list[str]]:
    """Return the names of missing files, and an error line for each damaged file."""
    missing = [name for name in MNIST_SHA256 if not idx.find(folder, name)]
    damaged = []
    for name in sorted(MNIST_SHA256.keys() - missing):
        try:
            read_verified(folder, name, MNIST_SHA256[name])
        except DataError as problem:
            damaged.append(str(problem))
    return missing, damaged


def _search_data_dir(data_dir: Path) -> Path:
    if not data_dir.is_dir():
        raise DataError(f"--data-dir {data_dir} is not a folder")
    roots = (data_dir, data_dir / "mnist")
    folders = [folder for root in roots for folder in (root, root / "MNIST" / "raw", root / "raw")]
    checked = [(*_check(folder), folder) for folder in folders]
    missing, damaged, folder = min(checked, key=lambda result: (len(result[0]) + len(result[1]), len(result[0])))
    if not missing and not damaged:
        return folder
    problems = "; ".join(([f"missing {', '.join(missing)}"] if missing else []) + damaged)
    layout = f"{', '.join(MNIST_SHA256)}, each raw or .gz, directly in it, in MNIST/raw/, in raw/ or in mnist/"
    raise DataError(f"--data-dir {data_dir} does not hold MNIST: {problems} (expected: {layout})")


# ---- the download ----


def _fill(cache: Path) -> None:
    """Download the files, and move them into the cache if all are right."""
    cache.mkdir(parents=True, exist_ok=True)
    log.info("downloading MNIST")
    with tempfile.TemporaryDirectory(prefix=".fetching-", dir=cache) as work:
        fetched = _download(Path(work))
        contents = {name: read_verified(fetched, name, sha256) for name, sha256 in MNIST_SHA256.items()}
        for name, content in contents.items():
            new = Path(work) / "verified"
            new.write_bytes(content)
            os.replace(new, cache / name)  # atomic within a file system: readers see the old file or the new one


def _download(work: Path) -> Path:
    """Return the folder below `work` into which torchvision has downloaded the files. Raises DataError if it fails."""
    command = [sys.executable, "-c", DOWNLOAD, str(work)]
    done = subprocess.run(command, cwd=work, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if done.returncode != 0:
        reason = done.stderr.strip().rpartition("\n")[2] or f"exit status {done.returncode}"
        raise DataError(f"the download has failed: {reason}")
    return work / "MNIST" / "raw"


@exit_on_user_error()
def main() -> None:
    """Print where MNIST comes from on this machine, its size, and the checksums."""
    parser = OneLineParser(description="Find or download MNIST and verify it.")
    parser.add_argument("--data-dir", type=Path, help="a folder that already holds the files")
    arguments = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format="%(message)s")
    source = find_mnist(arguments.data_dir)
    train, heldout = load_mnist(source)
    print(f"MNIST from {source.origin}, in {source.path}")
    print(f"{len(train.labels)} training images, {len(heldout.labels)} heldout images, 28 x 28")
    for name, sha256 in MNIST_SHA256.items():
        print(f"sha256 {sha256}  {name}")


if __name__ == "__main__":
    main()
