"""The photo cache keeps to its limit and to the user's disk quota. test_views.py checks its contents."""

import errno
import os
from pathlib import Path

import pytest
from conftest import error_line

from benchmarks.cv.loading import photo_cache
from benchmarks.cv.loading.photo_cache import PhotoCache
from horovod_dpsgd.errors import DataError

COPY = bytes(996)  # with its checksum, a kilobyte


def fill(photos, numbers):
    for number in numbers:
        assert photos.get(Path(__file__), number, lambda: COPY) == COPY


def stored_bytes(photos):
    return sum(file.stat().st_size for file in photos.folder.glob("*/*"))


@pytest.fixture(autouse=True)
def empty_cache(tmp_path, monkeypatch):
    (tmp_path / "cache").mkdir()
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def test_processes_together_fill_the_cache_to_its_limit_and_then_warn(monkeypatch):
    monkeypatch.setenv("DPSGD_PHOTO_CACHE_GB", "0.0003")
    first = PhotoCache()
    second = PhotoCache()
    fill(first, range(500))
    fill(second, range(500, 1000))
    assert 200_000 < stored_bytes(first) <= 300_000
    assert ["DPSGD_PHOTO_CACHE_GB" in line for line in second.warnings] == [True]


def test_a_limit_of_zero_turns_the_cache_off(monkeypatch):
    monkeypatch.setenv("DPSGD_PHOTO_CACHE_GB", "0")
    photos = PhotoCache()
    fill(photos, range(3))
    assert not photos.folder.exists() and not photos.warnings


@pytest.mark.parametrize("text", ["20GB", "-1", "nan"])
def test_a_bad_limit_is_one_line(monkeypatch, text):
    monkeypatch.setenv("DPSGD_PHOTO_CACHE_GB", text)
    assert "DPSGD_PHOTO_CACHE_GB" in error_line(DataError, PhotoCache)


def test_an_exceeded_quota_empties_the_cache_for_all_processes(monkeypatch):
    def exceed_quota(*_):
        raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))

    first = PhotoCache()
    second = PhotoCache()
    fill(first, range(5))
    assert stored_bytes(first) == 5000
    with monkeypatch.context() as patches:
        patches.setattr(photo_cache, "_write", exceed_quota)
        fill(first, [5])
    fill(second, range(5))
    assert stored_bytes(first) == 0
    assert all("quota" in "".join(each.warnings) for each in (first, second))
    (first.folder / photo_cache.OVER_QUOTA).unlink()
    fill(second, range(5))
    assert stored_bytes(first) == 5000
