"""Supply the data, model and loss of the paper's Section 2.2: MNIST with a small fully connected network."""

import functools
from collections.abc import Iterable, Iterator
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from benchmarks.common.options import of_function, parse
from benchmarks.common.own_network import OwnNetwork
from benchmarks.cv import mnist, models
from benchmarks.cv.exporting import ImageExport
from benchmarks.cv.loading.preprocessing import Preprocessing
from benchmarks.cv.models import mlp
from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.training import Batch, Recipe, Score
from horovod_dpsgd.training.recorded_task import SplitTask

# The statistics of MNIST's pixels, for `standardize`
MEAN = 0.1307
STD = 0.3081
EVALUATION_BATCH = 10_000


class ModelOptions(of_function(mlp.mlp)):  # type: ignore[misc]
    standardize: bool = False  # scale pixels to mean 0 and variance 1


class MnistTask(SplitTask):
    """Classify MNIST's digits, which are kept in memory.

    Pixels are in [0, 1]. The model "mlp" gets them as vectors [B, 784], and a user's network as images [B, 1, 28, 28].

    Args:
        recipe: The run's recipe.
        may_fetch: Whether this rank downloads missing data. One rank of each host does.
    """

    classes = 10
    own_network: OwnNetwork | None = None  # if the model is FILE.py:NAME

    def __init__(self, recipe: Recipe, may_fetch: bool = True) -> None:
        if recipe.model != "mlp" and not recipe.has_model_file:
            raise RecipeError("task mnist supports only the model mlp, or your own as FILE.py:NAME")
        if recipe.data_options:
            raise RecipeError(f"task mnist has no data_options: remove {', '.join(recipe.data_options)}")
        self._choose_model(recipe)
        self._load_digits(recipe, may_fetch)

    def _choose_model(self, recipe: Recipe) -> None:
        options = recipe.model_options
        if recipe.has_model_file:
            self.own_network = models.of_user(recipe, self.classes, 28, 1)
            options = {"standardize": options.get("standardize", False)}  # the others are that network's arguments
        self.options = dict(parse(ModelOptions, "model_options", options))
        self.standardize = self.options.pop("standardize")
        self.model_arguments = {"name": "mlp", "classes": self.classes, "image_size": 28, "channels": 1, **self.options}

        if self.standardize:
            preprocessing = Preprocessing(28, 28, mean=(MEAN,), std=(STD,))
        else:
            preprocessing = Preprocessing(28, 28, mean=(0.0,), std=(1.0,))
        self.export = ImageExport(self.own_network or self.model_arguments, preprocessing)

    def _load_digits(self, recipe: Recipe, may_fetch: bool) -> None:
        if recipe.synthetic:
            self.data = "synthetic digits"
            self.train = _random_digits(60_000)
            self.heldout = _random_digits(10_000)
        else:
            self.train, self.heldout = self._real_digits(recipe, may_fetch)
        self.samples = len(self.train.labels)
        self.heldout_samples = len(self.heldout.labels)

    def _real_digits(self, recipe: Recipe, may_fetch: bool) -> tuple[mnist.Split, mnist.Split]:
        source = mnist.find_mnist(recipe.data_dir, allow_download=may_fetch)
        self.data = "MNIST"
        self.holds_out_test_split = True
        return mnist.load_mnist(source)

    def make_model(self) -> nn.Module:
        if self.own_network:
            return self.own_network.make()
        return models.make(**self.model_arguments)

    def save_config(self, model: nn.Module, folder: Path) -> dict[str, str]:
        return self.export.save_config(model, folder)

    def loading_code(self, model: nn.Module, single_file: bool) -> str:
        return self.export.loading_code(model, single_file)

    def train_batches(self, indices: Iterable[Tensor]) -> Iterator[Batch]:
        for chosen in indices:
            yield self._pixels(self.train.images[chosen]), self.train.labels[chosen]

    def shard_batches(self, part: str, shard: int, shards: int) -> Iterator[Batch]:
        split = self.train if part == "train" else self.heldout
        image_batches = split.images[shard::shards].split(EVALUATION_BATCH)
        label_batches = split.labels[shard::shards].split(EVALUATION_BATCH)
        for images, labels in zip(image_batches, label_batches, strict=True):
            yield self._pixels(images), labels

    def logits(self, model: nn.Module, images: Tensor) -> Tensor:
        return model(images)

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        images, labels = batch
        return F.cross_entropy(model(images), labels)

    def score(self, model: nn.Module, batch: Batch) -> Score:
        images, labels = batch
        return Score.of(model(images), labels)

    def _pixels(self, images: Tensor) -> Tensor:
        """Convert uint8 images [B, 28, 28] to the network's input."""
        images = images.unsqueeze(1) if self.own_network else images.flatten(1)
        pixels = images.float().div_(255)
        if self.standardize:
            pixels.sub_(MEAN).div_(STD)
        return pixels


@functools.cache  # the same in every run, and one process may have several
def _random_digits(samples: int) -> mnist.Split:
    """Return noise that is brighter at the pixels of its class: a random tenth of all pixels, as many as in digits."""
    generator = torch.Generator().manual_seed(samples)
    eight_pixels = torch.randint(-(2**63), 2**63 - 1, (samples, 28 * 28 // 8), generator=generator)  # in each int64
    labels = torch.randint(10, (samples,), generator=generator)
    strokes = torch.rand(10, 28 * 28, generator=torch.Generator().manual_seed(0)) < 0.1
    masks = torch.where(strokes, 255, 127).byte()  # away from the strokes, a pixel loses its highest bit
    images = eight_pixels.view(torch.uint8) & masks[labels]
    return mnist.Split(images.view(samples, 28, 28), labels)
