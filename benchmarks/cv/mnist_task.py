"""MNIST with a small fully connected network: the task of the paper's Section 2.2."""

import functools
from collections.abc import Iterable, Iterator
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from benchmarks.common.options import of_function, parse
from benchmarks.cv import mnist, models
from benchmarks.cv.exporting import ImageExport
from benchmarks.cv.loading.preprocessing import Preprocessing
from benchmarks.cv.models import mlp
from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.training import Batch, Recipe, Score, Task

# of the pixels, for `standardize`
MEAN = 0.1307
STD = 0.3081
EVALUATION_BATCH = 10_000


class ModelOptions(of_function(mlp.mlp)):  # type: ignore[misc]
    standardize: bool = False  # scale pixels to mean 0 and variance 1


class MnistTask(Task):
    """Classification of digits, kept in memory. "mlp" gets vectors of 784 pixels in [0, 1], an own network images."""

    classes = 10

    def __init__(self, recipe: Recipe, may_fetch: bool = True) -> None:
        if recipe.model != "mlp" and not recipe.has_model_file:
            raise RecipeError("task mnist supports only the model mlp, or your own as FILE.py:NAME")
        if recipe.data_options:
            raise RecipeError(f"task mnist has no data_options: remove {', '.join(recipe.data_options)}")
        self.own_network = models.of_user(recipe, self.classes, 28, 1) if recipe.has_model_file else None
        options = recipe.model_options
        if self.own_network:
            options = {"standardize": options.get("standardize", False)}
        self.options = dict(parse(ModelOptions, "model_options", options))
        self.standardize = self.options.pop("standardize")
        self.model_arguments = {"name": "mlp", "classes": self.classes, "image_size": 28, "channels": 1, **self.options}
        mean, std = (MEAN, STD) if self.standardize else (0.0, 1.0)
        self.export = ImageExport(self.own_network or self.model_arguments, Preprocessing(28, 28, (mean,), (std,)))
        if recipe.synthetic:
            self.data = "synthetic digits"
            self.train = _random_digits(60_000)
            self.heldout = _random_digits(10_000)
        else:
            source = mnist.find_mnist(recipe.data_dir, allow_download=may_fetch)
            self.data = "MNIST" if not source.reduced else "5,000 digits of MNIST"
            self.train, self.heldout = mnist.load_mnist(source)
        self.samples, self.heldout_samples = len(self.train.labels), len(self.heldout.labels)

    def make_model(self) -> nn.Module:
        return self.own_network.make() if self.own_network else models.make(**self.model_arguments)

    def save_config(self, model: nn.Module, folder: Path) -> dict[str, str]:
        return self.export.save_config(model, folder)

    def loading_code(self, model: nn.Module, single_file: bool) -> str:
        return self.export.loading_code(model, single_file)

    def train_batches(self, indices: Iterable[Tensor]) -> Iterator[Batch]:
        for chosen in indices:
            yield self._pixels(self.train.images[chosen]), self.train.labels[chosen]

    def shard_batches(self, part: str, shard: int, shards: int) -> Iterator[Batch]:
        split = self.train if part == "train" else self.heldout
        images = split.images[shard::shards]
        labels = split.labels[shard::shards]
        for some, of_them in zip(images.split(EVALUATION_BATCH), labels.split(EVALUATION_BATCH), strict=True):
            yield self._pixels(some), of_them

    def logits(self, model: nn.Module, images: Tensor) -> Tensor:
        return model(images)

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        images, labels = batch
        return F.cross_entropy(model(images), labels)

    def score(self, model: nn.Module, batch: Batch) -> Score:
        images, labels = batch
        return Score.of(model(images), labels)

    def _pixels(self, images: Tensor) -> Tensor:
        pixels = (images[:, None] if self.own_network else images.flatten(1)).float().div_(255)
        return pixels.sub_(MEAN).div_(STD) if self.standardize else pixels


@functools.cache  # the same in every run, and one process may have several
def _random_digits(samples: int) -> mnist.Split:
    """Return noise that is brighter at the pixels of its class: a random tenth of all pixels, as many as in digits."""
    generator = torch.Generator().manual_seed(samples)
    eight_pixels = torch.randint(-(2**63), 2**63 - 1, (samples, 28 * 28 // 8), generator=generator)  # in each int64
    labels = torch.randint(10, (samples,), generator=generator)
    strokes = torch.rand(10, 28 * 28, generator=torch.Generator().manual_seed(0)) < 0.1
    images = eight_pixels.view(torch.uint8) & torch.where(strokes, 255, 127).byte()[labels]
    return mnist.Split(images.view(samples, 28, 28), labels)
