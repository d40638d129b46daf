"""Read the 5,000 digits on which releases up to 0.13.0 have trained where they could not download MNIST."""

import numpy as np
import torch

from benchmarks.common.cache import cache_folder
from benchmarks.cv import mnist
from benchmarks.cv.loading import idx
from horovod_dpsgd.training import Recipe

FILE = "mnist_5k.csv"  # a row for each digit: its pixels, and then its label
SHA256 = "167bbe5fc3dfbce27f9a4c6c1814964f3367677ee226d9811d79cbd41fd5d053"
HELDOUT_EVERY = 5


def cached_digits(recipe: Recipe) -> tuple[mnist.Split, mnist.Split] | None:
    """Return the training and the held-out split, if the recipe may be that of a stored run on these digits."""
    folder = cache_folder("mnist") / "reduced"
    if not recipe.stored_run or recipe.data_dir or not idx.find(folder, FILE):
        return None
    lines = mnist.read_verified(folder, FILE, SHA256).decode().splitlines()
    rows = torch.from_numpy(np.loadtxt(lines, np.uint8, delimiter=","))
    images = rows[:, :-1].reshape(-1, 28, 28)
    labels = rows[:, -1].long()
    is_heldout = torch.arange(len(rows)) % HELDOUT_EVERY == HELDOUT_EVERY - 1
    return mnist.Split(images[~is_heldout], labels[~is_heldout]), mnist.Split(images[is_heldout], labels[is_heldout])
