"""Supply the data, model and loss for image classification, with images in memory or on disk."""

from __future__ import annotations

import hashlib
import json
import logging
import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from torch import Tensor, nn
from torch.nn import functional as F

from benchmarks.common import interim
from benchmarks.common.own_network import OwnNetwork
from benchmarks.common.wording import abridged
from benchmarks.common.workers import default_workers, tightest_limit
from benchmarks.cv import migrate, models
from benchmarks.cv.exporting import ImageExport
from benchmarks.cv.loading import in_memory, recorded
from benchmarks.cv.loading.augment import CropAndFlip
from benchmarks.cv.loading.data_options import DataOptions, data_set_of
from benchmarks.cv.loading.datasets import DATA_SETS, DataSet, DataSetFiles
from benchmarks.cv.loading.decoding import to_decode
from benchmarks.cv.loading.image_files import ImageFiles
from benchmarks.cv.loading.images import BatchRequest, Images, first_of_each_class
from benchmarks.cv.loading.in_memory import InMemoryImages, RandomImages, Source
from benchmarks.cv.loading.pixels import USUAL, Range, Ranges
from benchmarks.cv.loading.preprocessing import CenterCrop, Preprocessing, draft_side, shorter_side
from horovod_dpsgd.algorithms import ALGORITHMS
from horovod_dpsgd.errors import DataError, RecipeError
from horovod_dpsgd.job.seeds import seed_for
from horovod_dpsgd.system.files import write_json
from horovod_dpsgd.system.processes import environment_size
from horovod_dpsgd.training import Batch, Recipe, Score
from horovod_dpsgd.training.recorded_task import RecordedTask
from horovod_dpsgd.training.startup.task_checks import check_classes
from horovod_dpsgd.training.storage import earlier_runs
from horovod_dpsgd.training.storage.data_changes import FEW_SAMPLES, FEW_SHARE
from horovod_dpsgd.training.storage.data_record import DataRecord, TrainedSamples, count_among
from horovod_dpsgd.training.storage.export.model_folder import ADAPTER_CONFIG, CLASS_CHECKSUMS, saved_classes

log = logging.getLogger(__name__)

EVALUATION_PIXELS = {"cpu": 2**19, "cuda": 2**23}  # in a held-out batch: 512 images of CIFAR, or 167 of ImageNet

TOP5_CLASSES = 100  # the top-5 error is reported from this many classes on; with fewer it is uninformative

SYNTHETIC_HELDOUT = 1_000  # images: few, because synthetic data serve to measure the speed of training


class ImageTask(RecordedTask):
    """Classify the images of the data set that a recipe names.

    A batch holds images [B, C, H, W] and labels [B]. Images are uint8, so that few bytes are copied to the device, and
    are normalized just before the network.

    The augmentation of a learner's batch depends on the seed and on the samples in the batch. So it is the same for any
    number of workers and in a resumed run, but differs with the number of learners. (A batch of a single image is
    augmented in the same way in every epoch.)

    With `TOP5_CLASSES` classes or more the top-5 error is reported too.

    Args:
        recipe: The run's recipe. Its `data_options` are described in `DataOptions`.
        may_fetch: Whether this rank downloads missing data and logs what it has found. One rank of each host does.
    """

    train: Images
    heldout: Images
    shorter_side: int | None = None  # these three as in `Preprocessing`
    draft_side: int | None = None
    ranges = USUAL
    own_network: OwnNetwork | None = None  # if the model is FILE.py:NAME
    saved_adapter: Path | None = None  # the folder with the LoRA configuration of a resumed run
    heldout_files: ImageFiles | None = None
    _loading: Sequence[str] = ()  # lines for the user about how images on disk are read
    _class_checksums: Sequence[int | None] = ()
    _files: DataSetFiles | None = None
    _earlier: TrainedSamples | None = None  # what the weights of `init_from` were trained on

    def __init__(self, recipe: Recipe, may_fetch: bool = True) -> None:
        self.recipe = recipe
        self.options = DataOptions.of(recipe)
        self.pretrained = recipe.model_options.get("pretrained", False)
        data_set = data_set_of(recipe)
        if data_set is DATA_SETS["folder"]:
            self.reported_as = "folder"

        self.channels = data_set.channels
        self.size = self._input_size(data_set)
        self.stored_size = self.size if data_set.any_size else data_set.size
        if recipe.synthetic:
            self._load_synthetic(data_set)
        else:
            self._load_files(data_set, may_fetch)
        if self.classes >= TOP5_CLASSES:
            self.other_errors = ("top5",)

        frozen_layers = self._choose_model()
        if may_fetch:
            self._log_what_is_trained(frozen_layers)
        network = self.own_network or self.model_arguments
        self.export = ImageExport(network, self._preprocessing(data_set), self.class_names)

        self._choose_subsets(may_fetch)
        if self.size != self.stored_size:
            change = "shrunk" if self.size < self.stored_size else "enlarged"
            self.data += f", {change} to {self.size} x {self.size}"

    @property
    def _has_published_weights(self) -> bool:
        """Whether the weights are timm's or torchvision's, which name the image size and statistics that they need."""
        return self.pretrained and not self.recipe.has_model_file

    def _input_size(self, data_set: DataSet) -> int:
        """Return the pixels per side of the network's input."""
        if self.options.image_size:
            return self.options.image_size
        if self.options.pretrained_size and self._has_published_weights:
            return models.pretrained_size(self.recipe.model)
        return data_set.size

    def _preprocessing(self, data_set: DataSet) -> Preprocessing:
        if self._has_published_weights:
            mean, std = models.statistics(self.recipe.model, self.channels)
        else:
            mean = data_set.mean
            std = data_set.std
        return Preprocessing(self.size, self.stored_size, mean, std, self.shorter_side, self.ranges, self.draft_side)

    def _choose_subsets(self, may_fetch: bool) -> None:
        """Choose the images to train and evaluate on: all, unless the `data_options` limit them."""
        self.chosen = _subset(self.train, self.options.subset)
        self.samples = len(self.chosen)
        if self.samples < len(self.train):
            self.data += f", {self.samples:,} of {len(self.train):,} training images"

        self.evaluated = _subset(self.heldout, self.options.heldout_subset)
        self.heldout_samples = len(self.evaluated)
        if self.heldout_samples < len(self.heldout):
            self.data += f", {self.heldout_samples:,} of {len(self.heldout):,} held-out images"

        say = log.info if may_fetch else log.debug
        limit = self.options.interim_samples
        self.interim_samples = interim.size(self.recipe, limit, self.heldout_samples, "images", say)

    def _log_what_was_found(self, files: DataSetFiles, remarks: list[str]) -> None:
        for name, images, part in (("train", self.train, files.train), ("held out", self.heldout, files.heldout)):
            source = part.source if isinstance(part, ImageFiles) else files.title
            log.info("%s: %s images from %s", name, f"{len(images):,}", source)
        if self.record:
            log.info("the run keeps the images and labels that it began with; --init-from starts one on newer data")
        log.info("%d classes: %s", self.classes, abridged(self.class_names or range(self.classes), 10))
        for line in self._loading:
            log.info(line)
        for line in remarks:
            log.warning(line)

    def _log_what_is_trained(self, frozen_layers: list[str]) -> None:
        if self.options.augment:
            log.info("augmentation: %s (--set data_options.augment=false turns it off)", self.train.augmentation)
        if frozen_layers:
            reason = "the model uses their weights directly, so adapters would have no effect"
            log.warning("LoRA leaves %d layers frozen, such as %s: %s", len(frozen_layers), frozen_layers[0], reason)

    # ---- loading ----

    def _load_synthetic(self, data_set: DataSet) -> None:
        self.classes = data_set.classes
        self.data = f"synthetic {data_set.title}"
        shape = (self.channels, self.stored_size, self.stored_size)
        augmentation = self._augmentation(data_set)
        self.train = RandomImages(data_set.samples, self.classes, shape, augmentation, self.recipe.device)
        self.heldout = RandomImages(SYNTHETIC_HELDOUT, self.classes, shape, augmentation, self.recipe.device)

    def _load_files(self, data_set: DataSet, may_fetch: bool) -> None:
        """Find the data set and open it. A resumed run gets the images of its data record."""
        recipe = self.recipe
        self.record = recipe.data_record()
        if not self.record:
            self._earlier = earlier_runs.trained_before(recipe)
        layout = migrate.layout_of(recipe.stored_run)
        search = recorded.Search(self.options, layout, self.record, recipe.stored_run, self._earlier)
        files = data_set.find(recipe.data_dir, may_fetch, search)
        self._files = files
        remarks = self._open_splits(files, data_set)
        if may_fetch:
            self._log_what_was_found(files, remarks)

    def _open_splits(self, files: DataSetFiles, data_set: DataSet) -> list[str]:
        """Open the training and held-out images. Return remarks for the user, such as which files are left out."""
        self.data = files.title
        split = files.heldout.split if isinstance(files.heldout, ImageFiles) else files.split
        self.holds_out_test_split = split == "test"
        if isinstance(files.train, ImageFiles):
            self.class_names = files.train.classes
            self._class_checksums = files.train.checksums()
        else:
            self.class_names = files.classes
        self.classes = len(self.class_names) or data_set.classes

        remarks = list(files.remarks)
        if isinstance(files.train, ImageFiles) and isinstance(files.heldout, ImageFiles):
            self.heldout_files = files.heldout
            if files.train.is_replaced or files.heldout.is_replaced:
                self.resume_problem = f"many images in {files.root} have been replaced since the run began"
            copies = count_among(files.heldout.digests, files.train.digests)
            if copies:
                remarks.append(f"warning: {copies:,} held-out images are copies of training images")

        self.train = self._open_split(files.train, "train", data_set, remarks)
        self.heldout = self._open_split(files.heldout, "heldout", data_set, remarks)
        for images in (self.train, self.heldout):
            if not len(images) or images.labels.max() >= self.classes:
                raise DataError(f"{files.title} needs images with labels from 0 to {self.classes - 1}")
        return list(dict.fromkeys(remarks))  # both splits may give the same remark

    def _open_split(self, source: Source | ImageFiles, name: str, data_set: DataSet, remarks: list[str]) -> Images:
        """Return the images of one split, in memory or on disk, and append to `remarks` what the user should know."""
        if isinstance(source, ImageFiles):
            if self.options.pixel_range:
                pixel_range = Range(*self.options.pixel_range)
                source = replace(source, ranges=Ranges(pixel_range, pixel_range))
            elif source.ranges != USUAL:
                remarks.append(f"{source.ranges}; data_options.pixel_range: [BLACK, WHITE] sets others")
            self.ranges = source.ranges
            self.shorter_side = self.size if self.options.in_memory else shorter_side(self.size)
            if not self.options.full_decoding:
                self.draft_side = draft_side(self.shorter_side)
            if not self.options.in_memory:
                center = CenterCrop(self.size, self.shorter_side, self.ranges, self.draft_side)
                return self._on_disk(source, name, center, self._augmentation(data_set).flips)
            source = to_decode(source, self.size, cut=True, draft_side=self.draft_side)

        decoded = in_memory.load(source, f"{self.recipe.task}-{name}")
        remarks.extend(f"{line}: it is left out" for line in decoded.left_out)
        return InMemoryImages(decoded, self._augmentation(data_set))

    def _on_disk(self, files: ImageFiles, part: str, center: CenterCrop, flips: bool) -> Images:
        """Return images that worker processes decode whenever a batch needs them."""
        from benchmarks.cv.loading.on_disk import OnDiskImages  # these import torchvision: two seconds
        from benchmarks.cv.loading.views import ReducedViews, Views

        recipe = self.recipe
        views_class = Views if self.options.full_decoding else ReducedViews
        views = views_class(center, self.options.min_crop, flips)
        # Asynchronous learners share a batch counter, so a slow one holds back the batches that it prefetches.
        prefetch = 1 if ALGORITHMS[recipe.algo].asynchronous else 2
        workers = self.options.workers
        limit = "data_options.workers"
        if workers is None:
            workers, limit = self._choose_workers(len(files.labels), part, prefetch)
        if part == "train":
            lines = [f"DataLoader workers for each rank: {workers}, limited by {limit}"]
            if isinstance(views, ReducedViews):
                lines.append(views.cache.describe())
            self._loading = lines
        return OnDiskImages(files, views, workers, prefetch, pin=recipe.device == "cuda")

    def _choose_workers(self, images: int, part: str, prefetch: int) -> tuple[int, str]:
        """Return the default number of workers, and what limits it."""
        ranks = environment_size()
        batch_size = math.ceil(self.recipe.batch_size / ranks) if part == "train" else self._evaluation_batch
        batch_bytes = batch_size * self.channels * self.size**2
        batches = math.ceil(images / ranks / batch_size)
        workers = default_workers(self.recipe.device, batch_bytes, prefetch)
        if batches < workers:
            return batches, "the batches in an epoch"
        return workers, tightest_limit(self.recipe.device, batch_bytes, prefetch)

    def _augmentation(self, data_set: DataSet) -> CropAndFlip:
        if self.options.flips is None:
            return data_set.augmentation
        return replace(data_set.augmentation, flips=self.options.flips)

    def samples_in_use(self) -> DataRecord | None:
        files = self._files
        if not (files and isinstance(files.train, ImageFiles) and isinstance(files.heldout, ImageFiles)):
            return None
        return recorded.make_record(files.root, files.train, files.heldout)._replace(earlier=self._earlier)

    def continues(self, data: dict[str, float]) -> bool:
        """Return whether a run on `data` may be resumed. A few images may have been added, or removed as damaged."""
        changed = abs(data["samples"] - self.samples)
        allowed = max(FEW_SAMPLES, FEW_SHARE * data["samples"])
        return super().continues(data | {"samples": self.samples}) and changed <= allowed

    # ---- model ----

    def _choose_model(self) -> list[str]:
        """Check the model early, while a bad option is still a one-line error. Return the layers that LoRA skips."""
        recipe = self.recipe
        if recipe.has_model_file:
            self.own_network = models.of_user(recipe, self.classes, self.size, self.channels)
            return []
        fixed = {"name": recipe.model, "classes": self.classes, "image_size": self.size, "channels": self.channels}
        clashing = fixed.keys() & recipe.model_options.keys()
        if clashing:
            raise RecipeError(f"model_options: {', '.join(sorted(clashing))} cannot be set there")
        self.model_arguments: dict[str, Any] = {**fixed, **recipe.model_options}
        self.network = models.called(recipe.model, self.size, self.pretrained)
        return models.check(**self.model_arguments)

    def make_model(self) -> nn.Module:
        if self.own_network:
            return self.own_network.make()
        return models.build(models.specify(**self.model_arguments), self.saved_adapter)

    def load_config(self, folder: Path) -> None:
        """Keep the adapters of a resumed run on the layers that it chose for them.

        Raises DataError if renaming has moved a class to another output, which the names alone may not show.
        """
        if (folder / ADAPTER_CONFIG).exists():
            self.saved_adapter = folder
        check_classes(saved_classes(folder.parent), self)  # names explain a change better than checksums do
        saved = saved_checksums(folder)
        for index, (old, new) in enumerate(zip(saved, self._class_checksums, strict=False)):
            if new not in (old, None) and new in saved:
                raise DataError(
                    f"the images of {self.class_names[index]!r} were trained as output {saved.index(new)}, and would "
                    f"now be output {index}: give the class folders names in their old order, or start a new run"
                )

    def save_config(self, model: nn.Module, folder: Path) -> dict[str, str]:
        if self._class_checksums:
            write_json(folder / CLASS_CHECKSUMS, self._class_checksums)
        return self.export.save_config(model, folder)

    def loading_code(self, model: nn.Module, single_file: bool) -> str:
        return self.export.loading_code(model, single_file)

    # ---- data ----

    def train_batches(self, indices: Iterable[Tensor]) -> Iterator[Batch]:
        return self.train.batches(self._request(self.chosen[batch.numpy()]) for batch in indices)

    def _request(self, samples: np.ndarray) -> BatchRequest:
        """Return a request whose augmentation seed depends on its samples: the same batch rarely occurs twice."""
        if not self.options.augment:
            return BatchRequest(samples, None)
        digest = hashlib.blake2b(samples.tobytes(), digest_size=8).digest()
        seed = seed_for("augmentation", self.recipe.seed, int.from_bytes(digest, "little"))
        return BatchRequest(samples, seed)

    def shard_batches(self, part: str, shard: int, shards: int) -> Iterator[Batch]:
        batch_size = self._evaluation_batch
        if part == "train":
            images = self.train
            samples = self.chosen
            batch_size = min(batch_size, self.recipe.samples_at_once(shards))  # gradients need more memory
        else:
            images = self.heldout
            samples = self.evaluated
        if part == "interim":
            by_class = samples[np.argsort(images.labels[samples], kind="stable")]  # so that each keeps its share
            samples = by_class[interim.evenly_spread(self.interim_samples, len(samples))]

        local = samples[shard::shards]
        starts = range(0, len(local), batch_size)
        requests = (BatchRequest(local[start : start + batch_size], None, full=False) for start in starts)
        return (batch for batch in images.batches(requests) if len(batch[1]))  # damaged images can leave one empty

    @property
    def _evaluation_batch(self) -> int:
        return max(1, EVALUATION_PIXELS[self.recipe.device] // self.size**2)

    # ---- loss ----

    def logits(self, model: nn.Module, images: Tensor) -> Tensor:
        return model(self.normalized(images))

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        images, labels = batch
        return F.cross_entropy(self.logits(model, images), labels, label_smoothing=self.options.label_smoothing)

    def score(self, model: nn.Module, batch: Batch) -> Score:
        images, labels = batch
        logits = self.logits(model, images).float()
        score = Score.of(logits, labels)
        if not self.other_errors:
            return score
        in_top5 = (logits.topk(5).indices == labels[:, None]).sum()
        return score._replace(other_errors=(len(labels) - float(in_top5),))

    def normalized(self, images: Tensor) -> Tensor:
        """Convert uint8 pixels to float32 of about mean 0 and variance 1, in the network's image size and layout."""
        return self.export.preprocessing.normalized(images, self.options.channels_last)


def saved_checksums(folder: Path) -> list[int | None]:
    """Return the `ImageFiles.checksums` that `save_config` has written, if any."""
    path = folder / CLASS_CHECKSUMS
    if not path.exists():
        return []
    return json.loads(path.read_text())


def _subset(images: Images, samples: int | None) -> np.ndarray:
    """Return the indices of this many images, taken from the start of each class. None means all."""
    if samples is None:
        return np.arange(len(images))
    return first_of_each_class(images.labels, samples)
