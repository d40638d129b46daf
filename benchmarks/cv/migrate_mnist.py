"""Read the 5,000 digits on which releases up to 0.13.0 have trained where they could not download MNIST."""

from pathlib import Path

import numpy as np
import torch

from benchmarks.common.cache import cache_folder
from benchmarks.cv import mnist
from benchmarks.cv.loading import idx
from benchmarks.cv.mnist_task import MnistTask
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.training import Recipe

FILE = "mnist_5k.csv"  # a row for each digit: its pixels, and then its label
SHA256 = "167bbe5fc3dfbce27f9a4c6c1814964f3367677ee226d9811d79cbd41fd5d053"
HELDOUT_EVERY = 5


def open_task(recipe: Recipe, may_fetch: bool = True) -> MnistTask:
    """Return the task of a run. Without MNIST, a stored run takes the 5,000 digits if they are in the cache."""
    try:
        return MnistTask(recipe, may_fetch)
    except DataError:
        if not recipe.stored_run or recipe.data_dir or not idx.find(_folder(), FILE):
            raise
    return _OldRun(recipe, may_fetch)


class _OldRun(MnistTask):
    def _real_digits(self, recipe: Recipe, may_fetch: bool) -> tuple[mnist.Split, mnist.Split]:
        self.data = "5,000 digits of MNIST"
        lines = mnist.read_verified(_folder(), FILE, SHA256).decode().splitlines()
        rows = torch.from_numpy(np.loadtxt(lines, np.uint8, delimiter=","))
        images = rows[:, :-1].reshape(-1, 28, 28)
        labels = rows[:, -1].long()
        is_heldout = torch.arange(len(rows)) % HELDOUT_EVERY == HELDOUT_EVERY - 1
        train = mnist.Split(images[~is_heldout], labels[~is_heldout])
        return train, mnist.Split(images[is_heldout], labels[is_heldout])


def _folder() -> Path:
    return cache_folder("mnist") / "reduced"
