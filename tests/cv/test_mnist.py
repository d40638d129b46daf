"""MNIST's files: layouts, checksums, the cache, and error messages.

Three training images and two held-out images replace MNIST, with their own checksums. Only the last test reads the real
files, which `make env` has put into the cache.
"""

import gzip
import hashlib
import os
import struct
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
import torch

from benchmarks.cv import migrate_mnist, mnist
from benchmarks.cv.loading.idx import parse
from benchmarks.cv.tasks import TASKS
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.training import Recipe

RNG = np.random.default_rng(0)
TRAIN = RNG.integers(0, 256, (3, 28, 28), np.uint8), np.array([5, 0, 9], np.uint8)
HELDOUT = RNG.integers(0, 256, (2, 28, 28), np.uint8), np.array([7, 1], np.uint8)


def idx(array: np.ndarray) -> bytes:
    """An IDX file of bytes, written as http://yann.lecun.com/exdb/mnist/ describes the format."""
    return struct.pack(f">4B{array.ndim}I", 0, 0, 8, array.ndim, *array.shape) + array.tobytes()


FILES = dict(zip(mnist.MNIST_SHA256, map(idx, (*TRAIN, *HELDOUT)), strict=True))
NAMES = tuple(FILES)
DOWNLOAD = mnist._download


def sha256(files: dict[str, bytes]) -> dict[str, str]:
    return {name: hashlib.sha256(content).hexdigest() for name, content in files.items()}


def write(folder: Path, files: dict[str, bytes] = FILES, suffix: str = "", dotted: bool = False) -> Path:
    """Write the files, optionally as NAME.gz and with the spelling train-images.idx3-ubyte."""
    folder.mkdir(parents=True, exist_ok=True)
    for name, content in files.items():
        path = folder / ((name.replace("-idx", ".idx") if dotted else name) + suffix)
        path.write_bytes(gzip.compress(content) if suffix else content)
    return folder


def forbidden(work: Path) -> Path:
    raise AssertionError("nothing must be downloaded")


@pytest.fixture(autouse=True)
def tiny_mnist(monkeypatch: pytest.MonkeyPatch) -> None:
    """The tiny files count as MNIST, and tests download nothing."""
    monkeypatch.setattr(mnist, "MNIST_SHA256", sha256(FILES))
    monkeypatch.setattr(mnist, "_download", forbidden)


def assert_is_tiny_mnist(source: mnist.MnistSource) -> None:
    for split, (images, labels) in zip(mnist.load_mnist(source), (TRAIN, HELDOUT), strict=True):
        assert split.images.dtype == torch.uint8 and split.labels.dtype == torch.int64
        np.testing.assert_array_equal(split.images.numpy(), images)
        np.testing.assert_array_equal(split.labels.numpy(), labels)


def test_only_a_stored_run_takes_the_5000_digits_that_an_old_release_has_cached(tmp_path, monkeypatch):
    table = "".join(",".join([str(row)] * (28 * 28 + 1)) + "\n" for row in range(10)).encode()
    write(tmp_path / "horovod_dpsgd/mnist/reduced", {migrate_mnist.FILE: table}, suffix=".gz")
    monkeypatch.setattr(migrate_mnist, "SHA256", hashlib.sha256(table).hexdigest())
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    recipe = Recipe(task="mnist", model="mlp", lr=1, batch_size=2, max_steps=1)
    with pytest.raises(DataError, match="no MNIST in the cache"):
        TASKS["mnist"](recipe, may_fetch=False)
    recipe.stored_run = tmp_path
    task = TASKS["mnist"](recipe, may_fetch=False)
    assert task.train.labels.tolist() == [0, 1, 2, 3, 5, 6, 7, 8]
    assert task.heldout.labels.tolist() == task.heldout.images[:, -1, -1].tolist() == [4, 9]


# ---- --data-dir ----


@pytest.mark.parametrize("dotted", [False, True])
@pytest.mark.parametrize("suffix", ["", ".gz"])
@pytest.mark.parametrize("layout", ["", "MNIST/raw", "raw", "mnist", "mnist/MNIST/raw", "mnist/raw"])
def test_every_layout_of_a_data_dir_is_read(tmp_path, layout, suffix, dotted):
    folder = write(tmp_path / layout, suffix=suffix, dotted=dotted)
    source = mnist.find_mnist(tmp_path, cache_dir=tmp_path / "cache")
    assert source == mnist.MnistSource(folder, f"--data-dir {tmp_path}")
    assert_is_tiny_mnist(source)
    assert not (tmp_path / "cache").exists()


@pytest.mark.parametrize("suffix", ["", ".gz"])
def test_files_are_read_whether_or_not_they_are_packed_as_their_names_say(tmp_path, suffix):
    for path in write(tmp_path, suffix=suffix).iterdir():
        path.write_bytes(gzip.decompress(path.read_bytes()) if suffix else gzip.compress(path.read_bytes()))
    assert_is_tiny_mnist(mnist.find_mnist(tmp_path))


def test_a_damaged_file_beside_an_intact_gz_does_no_harm(tmp_path):
    write(tmp_path, suffix=".gz")
    (tmp_path / NAMES[0]).write_bytes(b"interrupted while unpacking")
    assert_is_tiny_mnist(mnist.find_mnist(tmp_path))


def test_an_incomplete_data_dir_is_an_error_and_nothing_else_is_tried(tmp_path):
    cache, data_dir = write(tmp_path / "cache"), write(tmp_path / "data" / "MNIST" / "raw").parent.parent
    (data_dir / "MNIST" / "raw" / NAMES[3]).unlink()
    with pytest.raises(DataError) as error:
        mnist.find_mnist(data_dir, cache_dir=cache)
    message = str(error.value)
    assert "\n" not in message
    assert f"--data-dir {data_dir}" in message and f"missing {NAMES[3]} (expected" in message
    assert "MNIST/raw/" in message


@pytest.mark.parametrize("suffix", ["", ".gz"])
@pytest.mark.parametrize("damage", ["truncated", "changed"])
def test_a_damaged_file_of_a_data_dir_is_named_and_left_alone(tmp_path, damage, suffix):
    write(tmp_path, suffix=suffix)
    path = tmp_path / (NAMES[2] + suffix)
    content = bytearray(path.read_bytes())
    content[-12] ^= 1
    damaged = bytes(content[:-10] if damage == "truncated" else content)
    path.write_bytes(damaged)
    with pytest.raises(DataError, match=f"{path} is damaged") as error:
        mnist.find_mnist(tmp_path)
    assert "missing" not in str(error.value)
    assert path.read_bytes() == damaged


def test_a_data_dir_that_does_not_exist_is_named(tmp_path):
    with pytest.raises(DataError, match=f"--data-dir {tmp_path / 'nowhere'} is not a folder"):
        mnist.find_mnist(tmp_path / "nowhere")


# ---- cache and download ----


@pytest.mark.parametrize("suffix", ["", ".gz"])
def test_the_cache_comes_before_a_download(tmp_path, suffix, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    cache = write(tmp_path / "horovod_dpsgd" / "mnist", suffix=suffix)
    source = mnist.find_mnist(None)
    assert source == mnist.MnistSource(cache, f"cache {cache}")
    assert_is_tiny_mnist(source)


def test_a_wrong_download_does_not_enter_the_cache(tmp_path, monkeypatch):
    monkeypatch.setattr(mnist, "_download", lambda work: write(work, FILES | {NAMES[1]: b"an HTML page"}))
    with pytest.raises(DataError, match=f"{NAMES[1]} is damaged"):
        mnist.find_mnist(None, tmp_path)
    assert os.listdir(tmp_path) == []


def test_many_processes_may_fill_one_cache_at_once(tmp_path, monkeypatch):
    together = threading.Barrier(8)

    def fetch(work: Path) -> Path:
        together.wait(timeout=60)
        return write(work)

    monkeypatch.setattr(mnist, "_download", fetch)
    with ThreadPoolExecutor(8) as pool:
        for source in pool.map(lambda _: mnist.find_mnist(None, tmp_path), range(8)):
            assert_is_tiny_mnist(source)
    assert sorted(os.listdir(tmp_path)) == sorted(NAMES)


def test_a_damaged_file_in_the_cache_is_named_and_replaced(tmp_path, monkeypatch, caplog):
    cache = write(tmp_path / "cache")
    damaged = cache / NAMES[0]
    damaged.write_bytes(FILES[NAMES[0]][:-1])
    monkeypatch.setattr(mnist, "_download", write)
    assert mnist.find_mnist(None, cache).origin == "torchvision"
    assert any(str(damaged) in record.getMessage() for record in caplog.records)
    assert damaged.read_bytes() == FILES[NAMES[0]]


def test_without_download_nothing_is_fetched_and_the_damaged_file_is_named(tmp_path):
    with pytest.raises(DataError, match=f"no MNIST in the cache {tmp_path}; give its folder with --data-dir"):
        mnist.find_mnist(None, tmp_path, allow_download=False)
    write(tmp_path)
    (tmp_path / NAMES[2]).write_bytes(b"")
    with pytest.raises(DataError, match=f"{tmp_path / NAMES[2]} is damaged"):
        mnist.find_mnist(None, tmp_path, allow_download=False)


@pytest.mark.parametrize(
    ("program", "reason"),
    [
        ("raise RuntimeError('A mirror:\\nno route\\n')", "no route"),
        ("raise SystemExit(7)", "exit status 7"),
    ],
)
def test_a_download_that_fails_says_why_in_one_line(tmp_path, monkeypatch, program, reason):
    monkeypatch.setattr(mnist, "_download", DOWNLOAD)
    monkeypatch.setattr(mnist, "DOWNLOAD", program)
    with pytest.raises(DataError, match=f"^no MNIST in the cache .*has failed: {reason}; give its folder with --data"):
        mnist.find_mnist(None, tmp_path)


def test_a_cache_that_cannot_be_written_is_named(tmp_path):
    (tmp_path / "file").write_bytes(b"")
    cache = tmp_path / "file" / "mnist"
    with pytest.raises(DataError, match=f"cannot write MNIST to the cache {cache}.*XDG_CACHE_HOME"):
        mnist.find_mnist(None, cache)


# ---- IDX ----


@pytest.mark.parametrize(
    ("content", "complaint"),
    [
        (idx(TRAIN[0])[:-1], "truncated"),
        (idx(TRAIN[0]) + b"\0", "too long"),
        (idx(TRAIN[0])[:9], "not uint8 IDX"),
        (b"", "not uint8 IDX"),
        (idx(TRAIN[1]), "not uint8 IDX in 3 dimensions"),
        (b"\0\0\x0d\3" + idx(TRAIN[0])[4:], "not uint8 IDX"),  # 0x0d: float32
        (b"\0\0\x08\3" + b"\xff" * 12, "truncated"),  # sizes whose product overflows 64 bits
    ],
)
def test_a_wrong_idx_file_is_named(content, complaint):
    with pytest.raises(DataError, match=f"^/data/images is {complaint}"):
        parse(content, Path("/data/images"), dimensions=3)


@pytest.mark.parametrize(
    ("name", "wrong"),
    [
        (NAMES[1], np.zeros(4, np.uint8)),
        (NAMES[0], np.zeros((3, 28, 27), np.uint8)),
        (NAMES[3], np.full(2, 10, np.uint8)),
    ],
)
def test_images_and_labels_that_do_not_fit_are_an_error(tmp_path, monkeypatch, name, wrong):
    files = FILES | {name: idx(wrong)}
    monkeypatch.setattr(mnist, "MNIST_SHA256", sha256(files))
    source = mnist.find_mnist(write(tmp_path, files))
    with pytest.raises(DataError, match=f"{tmp_path}.*{name}"):
        mnist.load_mnist(source)


# ---- real files ----


def test_the_checksums_are_those_of_the_real_mnist(monkeypatch):
    """Compares with published facts: 60,000 + 10,000 images, and the class counts of the held-out labels."""
    monkeypatch.undo()  # the real checksums
    if not (mnist.cache_folder("mnist") / NAMES[0]).exists():
        pytest.skip("make env could not download MNIST")
    train, heldout = mnist.load_mnist(mnist.find_mnist(None, allow_download=False))
    assert train.images.shape == (60000, 28, 28) and heldout.images.shape == (10000, 28, 28)
    assert heldout.labels.bincount().tolist() == [980, 1135, 1032, 1010, 982, 892, 958, 1028, 974, 1009]
    assert train.images.double().mean().item() / 255 == pytest.approx(0.1307, abs=5e-5)
    assert train.images.double().std().item() / 255 == pytest.approx(0.3081, abs=5e-5)
