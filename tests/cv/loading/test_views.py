"""Reduced decoding against full decoding, the cache of large photos, and the default number of workers."""

import os
import shutil
import weakref
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from PIL import ExifTags, Image
from support.inference_commands import evaluate, predict, train
from torchvision.transforms.v2 import functional as F

from benchmarks.common import workers
from benchmarks.cv.loading import class_folders, pixels, views
from benchmarks.cv.loading.augment import random_box
from benchmarks.cv.loading.images import BatchRequest
from benchmarks.cv.loading.on_disk import OnDiskImages
from benchmarks.cv.loading.preprocessing import CenterCrop
from benchmarks.cv.tasks import TASKS
from horovod_dpsgd.job import hardware
from horovod_dpsgd.training import Recipe
from horovod_dpsgd.training.storage.run_folder import read_result

CENTER = CenterCrop(32, 36, draft_side=72)
LARGE, SMALL = (640, 400), (300, 200)


@pytest.fixture(autouse=True)
def small_scale(monkeypatch, cache):
    monkeypatch.setattr(views, "MIN_CACHED_PIXELS", 10**5)


def write_photo(path, size=LARGE, mode="RGB", orientation=1, seed=0):
    path.parent.mkdir(parents=True, exist_ok=True)
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = orientation
    blotches = Image.fromarray(np.random.default_rng(seed).integers(0, 256, (4, 5, 3), np.uint8))
    blotches.resize(size).convert(mode).save(path, exif=exif)
    return path


@pytest.fixture
def photos(tmp_path):
    for seed, name in enumerate(["a/0.jpg", "a/1.bmp", "b/2.jpg", "b/3.jpg"]):
        write_photo(tmp_path / "data/train" / name, seed=seed)
    return tmp_path / "data/train"


def both_views(folder):
    images = OnDiskImages(class_folders.find(folder), views.ReducedViews(CENTER), workers=0)
    return torch.stack([batch for batch, _ in images.batches(BatchRequest(np.arange(4), seed) for seed in (5, None))])


@pytest.mark.parametrize("size", [LARGE, SMALL, (3, 2)])
@pytest.mark.parametrize(
    ("suffix", "mode", "orientation"),
    [("jpg", "RGB", 1), ("jpg", "RGB", 6), ("jpg", "CMYK", 3), ("jpg", "L", 5), ("png", "RGBA", 8), ("tif", "RGB", 6)],
)
def test_views_are_close_to_torchvisions_of_the_full_image(tmp_path, size, suffix, mode, orientation):
    path = write_photo(tmp_path / f"photo.{suffix}", size, mode, orientation)
    full, reduced = pixels.read_image(path), views.ReducedViews(CENTER, flips=False)
    pairs = [(reduced.for_evaluation(path), F.center_crop(F.resize(full, 36), 32))]
    for seed in range(3):
        torch.manual_seed(seed)
        expected = F.resized_crop(full, *random_box(full.height, full.width, 0.08), (32, 32))
        torch.manual_seed(seed)
        pairs.append((reduced.for_training(path), expected))
    for ours, theirs in pairs:
        exact = F.pil_to_tensor(theirs).float()
        # A crop's edges are rounded to decoded pixels, which shifts the view by up to half a pixel in each direction
        by_shift = sum(exact.diff(dim=dim).abs().mean() / 2 for dim in (1, 2))
        assert (ours - exact).abs().mean() <= by_shift + 0.5


def test_photos_are_decoded_once_and_one_at_a_time(photos, monkeypatch):
    to_rgb, originals, widths = pixels._rgb, [], []

    def noting(image, ranges):
        if image.width == LARGE[0] or image.info.get("exif"):
            assert not any(earlier() for earlier in originals)
            originals.append(weakref.ref(image))
            widths.append(image.width)
        return to_rgb(image, ranges)

    monkeypatch.setattr(pixels, "_rgb", noting)
    both_views(photos)
    both_views(photos)
    assert widths == [160, 640, 160, 160] * 2


def test_the_state_of_the_cache_changes_no_pixel(photos, cache, caplog, monkeypatch):
    cold = both_views(photos)
    assert torch.equal(both_views(photos), cold)
    copies = {path: path.read_bytes() for path in cache.glob("*/images/reduced/*/*")}
    for number, (path, content) in enumerate(copies.items()):
        path.write_bytes(content[: 100 * number])
    assert torch.equal(both_views(photos), cold) and not caplog.messages
    assert len(copies) == 8 and all(path.read_bytes() == content for path, content in copies.items())
    shutil.rmtree(cache)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=5, total=100))
    assert torch.equal(both_views(photos), cold) and not any(path.exists() for path in copies)
    shutil.rmtree(cache)
    cache.write_text("not a folder")
    assert torch.equal(both_views(photos), cold)
    assert ["XDG_CACHE_HOME" in line for line in caplog.messages] == [True, True]


def test_a_changed_photo_is_noticed_even_with_its_old_size_and_time(photos, cache):
    before, stat = both_views(photos), (photos / "a/1.bmp").stat()
    os.utime(write_photo(photos / "a/1.bmp", seed=9), ns=(stat.st_atime_ns, stat.st_mtime_ns))
    after = both_views(photos)
    shutil.rmtree(cache)
    assert torch.equal(after, both_views(photos)) and not torch.equal(after, before)


@pytest.mark.parametrize("options", [{}, {"in_memory": True}, {"full_decoding": True}])
def test_evaluate_predict_and_the_export_see_the_pixels_of_the_run(photos, learners, tmp_path, options):
    heldout = shutil.copytree(photos, photos.with_name("val"))
    data = {"task": "folder", "data_dir": photos.parent, "data_options": {"image_size": 16} | options}
    recipe = Recipe(**data, model="mlp", lr=0.05, batch_size=4, max_steps=5)
    run = train(recipe, task := TASKS["folder"](recipe, True), learners, tmp_path / "run")
    loss = read_result(run)["heldout"]["loss"]
    assert evaluate(run)["loss"] == loss
    rows = predict(run, heldout)
    right = [row["probability" if f"/{row['class']}/" in row["file"] else "probability_2"] for row in rows]
    assert -np.log(right).mean() == pytest.approx(loss, abs=5e-6)
    exec(task.export.preprocessing.code(), usage := {})
    exported = torch.stack([usage["transform"](usage["read_image"](path)) for path in sorted(heldout.glob("*/*"))])
    torch.testing.assert_close(exported, task.normalized(next(task.shard_batches("heldout", 0, 1))[0]))


@pytest.mark.parametrize(
    ("device", "cores", "sharing", "memory_gib", "shared_gib", "expected", "limit"),
    [
        ("cuda", 96, 8, 900, 500, 12, "cores"),
        ("cuda", 4, 1, 900, 500, 4, "cores"),  # each rank is bound to its own cores
        ("cuda", 48, 4, 900, 500, 12, "cores"),  # to a socket
        ("cuda", 24, 8, 900, 500, 3, "cores"),  # the job has a part of the host
        ("cuda", 24, None, 900, 500, 3, "cores"),  # elastic learners do not compare their cores
        ("cuda", 96, 1, 900, 500, 16, "maximum"),
        ("cuda", 96, 8, 40, 500, 2, "free memory"),
        ("cuda", 96, 8, 900, 1 / 16, 0, "/dev/shm"),
        ("cpu", 96, 8, 900, 500, 3, "cores"),
    ],
)
def test_workers_of_one_of_eight_ranks(monkeypatch, device, cores, sharing, memory_gib, shared_gib, expected, limit):
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "8")
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(cores))
    monkeypatch.setattr(workers.cgroups, "_groups", lambda _: [])
    monkeypatch.setattr(workers.machine, "free_memory", lambda: memory_gib * 2**30)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=shared_gib * 2**30))
    monkeypatch.setattr(hardware, "_own_cpus", None)
    if sharing:
        hardware.use_threads(SimpleNamespace(gather_on_node=lambda own: [own] * sharing + [{}] * (8 - sharing)))
    arguments = (device, 512 * 3 * 224**2, 2)
    assert workers.default_workers(*arguments) == expected
    assert limit in workers.tightest_limit(*arguments)


def test_a_run_names_its_workers_and_the_cache_with_their_limits(photos, cache, caplog, monkeypatch):
    shutil.copytree(photos, photos.with_name("val"))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=0))
    recipe = Recipe(task="folder", data_dir=photos.parent, model="mlp", lr=0.05, batch_size=4, max_steps=5)
    with caplog.at_level("INFO"):
        TASKS["folder"](recipe, True)
    assert "DataLoader workers for each rank: 0, limited by the free space in /dev/shm" in caplog.messages
    assert any("up to 10 GB" in line and str(cache) in line for line in caplog.messages)
