"""Parse and check the data_options of the image tasks."""

from __future__ import annotations

from pydantic import Field

from benchmarks.common.options import parse
from benchmarks.cv.loading.augment import MIN_CROP
from benchmarks.cv.loading.datasets import DATA_SETS, DataSet, holds_cifar10
from benchmarks.cv.loading.layouts import LayoutOptions
from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.training import Recipe


def data_set_of(recipe: Recipe) -> DataSet:
    """Return the recipe's data set. A pretrained model for CIFAR-10 also takes other images, as task folder does."""
    data = None if recipe.synthetic else recipe.data_dir
    if recipe.task == "cifar10" and recipe.model_options.get("pretrained") and data and not holds_cifar10(data):
        return DATA_SETS["folder"]
    return DATA_SETS[recipe.task]


class DataOptions(LayoutOptions):
    """A recipe's data_options, besides those of the base class.

    Attributes:
        augment: Random crops, and flips where `flips` says so.
        min_crop: The smallest share of an image's area that a random crop has, for images read from disk.
        flips: Whether augmentation mirrors half of the images (default: only for CIFAR-10, Fashion-MNIST and ImageNet).
        label_smoothing: That of the training loss. The held-out loss has none.
        subset: Train on at most N samples: the first of each class, equally many as far as possible.
        heldout_subset: The same for evaluation.
        interim_samples: Evaluations during training use at most N held-out images (null: all). The final one uses all.
        workers: Processes that decode images ahead of time, for images read from disk (default: by cores and memory).
        image_size: Pixels per side. Any size for tasks imagenet and folder; for others a divisor of the original size,
            to which the images are average-pooled, or for pretrained weights any larger size. Up to 64 pixels, names
            such as resnet18 mean this project's networks for small images, which compute much more for each pixel than
            torchvision's of the same names.
        pretrained_size: Without image_size, use the size at which the model's pretrained weights were trained.
        in_memory: Decode the images of tasks imagenet and folder once and keep them in memory. They are then resized
            and cropped to image_size, and flips are their only augmentation.
        full_decoding: Decode large images at their full size, and never scale them down beforehand.
        pixel_range: The levels of black and white in gray images of more than 8 bits (default: the narrowest common
            range that holds the pixels of a few of them).
        channels_last: Pass images to the network in this memory layout, which may make convolutions faster.
    """

    augment: bool = True
    min_crop: float = Field(MIN_CROP, gt=0, le=1)
    flips: bool | None = None
    label_smoothing: float = Field(0.0, ge=0, lt=1)
    subset: int | None = Field(None, gt=0)
    heldout_subset: int | None = Field(None, gt=0)
    interim_samples: int | None = Field(10_000, gt=0)
    workers: int | None = Field(None, ge=0)
    image_size: int | None = Field(None, ge=8)
    pretrained_size: bool = False
    in_memory: bool = False
    full_decoding: bool = False
    pixel_range: list[float] | None = Field(None, min_length=2, max_length=2)
    channels_last: bool = False

    @classmethod
    def of(cls, recipe: Recipe) -> DataOptions:
        """Return the recipe's options. Raises RecipeError if one is unknown, invalid or not for the recipe's task."""
        options = parse(cls, "data_options", recipe.data_options)
        data_set = data_set_of(recipe)
        any_size = data_set.any_size
        size = data_set.size
        unused = sorted(options.model_fields_set & LayoutOptions.model_fields.keys())
        if not any_size and unused:
            raise RecipeError(f"data_options: task {recipe.task} has no {unused[0]}: its layout is fixed")
        if not any_size and options.in_memory:
            raise RecipeError(f"data_options: task {recipe.task} has no in_memory: its images are always in memory")
        enlarged = recipe.model_options.get("pretrained") and (options.image_size or size) > size
        if not any_size and not enlarged and options.image_size and size % options.image_size:
            raise RecipeError(f"data_options.image_size: {options.image_size} does not divide {size}, {recipe.task}'s")
        if options.workers and (options.in_memory or not any_size):
            raise RecipeError("data_options.workers: these images are in memory; workers are for images read from disk")
        if options.min_crop != MIN_CROP and (options.in_memory or not any_size):
            raise RecipeError("data_options.min_crop: these images are in memory; it is for images read from disk")
        if options.pixel_range and not any_size:
            raise RecipeError(f"data_options: task {recipe.task} has no pixel_range: the range of its images is fixed")
        if options.pixel_range and options.pixel_range[0] == options.pixel_range[1]:
            raise RecipeError("data_options.pixel_range: black and white are the same")
        return options
