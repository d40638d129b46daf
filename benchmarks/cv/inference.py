"""`evaluate` and `predict` for image classifiers."""

import math
import re
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import Any, TypeVar

import torch
from torch import Tensor, nn

from benchmarks.common import classification, inputs
from benchmarks.common.trained_model import Evaluation, Prediction, Request, TrainedModel, describe_part
from benchmarks.cv import layouts, models, preprocessing
from benchmarks.cv.datasets import DATA_SETS
from benchmarks.cv.decoding import decoded_ahead
from benchmarks.cv.image_files import SUFFIXES
from benchmarks.cv.image_tables import COLUMNS
from benchmarks.cv.image_task import EVALUATION_PIXELS
from benchmarks.cv.layouts import LayoutOptions
from benchmarks.cv.pixels import Range, Ranges
from benchmarks.cv.preprocessing import Preprocessing
from benchmarks.cv.tasks import TASKS
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training import model_folder, run_folder, saved_model
from horovod_dpsgd.training.task import to_device

Tag = TypeVar("Tag")
PACKED = ("*-ubyte*", "*_batch")  # the files of MNIST and CIFAR-10
STORED_RANGE = re.compile(r"(integers|floats)=Range\(black=([^,]+), white=([^)]+)\)")


class ImageClassifier(TrainedModel):
    options = ("top",)

    def evaluate_task(self, task: Any, learners: Learners, part: str = "heldout") -> Evaluation:
        model = self.loaded(task.make_model())
        shard = (to_device(each, self.recipe.device) for each in task.shard_batches(part, learners.rank, learners.size))
        batches = ((task.logits(model, images), labels) for images, labels in shard)
        samples = task.samples if part == "train" else task.heldout_samples
        classes = task.class_names or _numbers(task.classes)
        return classification.evaluate(batches, classes, describe_part(task, part), samples, learners)

    def evaluate_data(self, data_dir: Path | None, split: str | None, learners: Learners) -> Evaluation:
        data, options = data_dir or self.recipe.data_dir, self.recipe.data_options
        has_fixed_layout = self._preprocessing.shorter_side is None
        if data is None or (has_fixed_layout and (data_dir is None or _holds_packed_files(data))):
            if split not in (None, "train", "valid", "test"):
                raise DataError(f"task {self.recipe.task} has only the splits train and test, and no {split}")
            whole = {key: value for key, value in options.items() if key not in ("subset", "heldout_subset")}
            is_synthetic = self.recipe.synthetic and not data
            task = self.make_task(learners, data_dir=data, data_options=whole, synthetic=is_synthetic)
            return self.evaluate_task(task, learners, "train" if split == "train" else "heldout")
        # The run's choice of tables is of its own folder. The names of columns may hold for others too
        keys = LayoutOptions.model_fields.keys() - ({"manifests"} if data_dir else set())
        layout = LayoutOptions.model_validate({key: options[key] for key in keys & options.keys()})
        files = layouts.read_split(data, split, self._classes, layout)
        for line in files.remarks if learners.rank == 0 else ():
            say(line)
        samples = len(files.labels)
        own = ((files.path(k), int(files.labels[k])) for k in range(learners.rank, samples, learners.size))
        classified = self._classify(own, lambda problem: say(f"warning: {problem}: it is left out"))
        batches = ((logits, torch.tensor(labels, device=logits.device)) for logits, labels in classified)
        data_name = f"{samples:,} images from {files.source}"
        return classification.evaluate(batches, self._classes, data_name, samples, learners)

    def predict(self, request: Request) -> Iterator[Prediction]:
        files = ((sample.path, sample) for sample in inputs.samples(request, SUFFIXES, {"file": COLUMNS["file"]}))
        for logits, samples in self._classify(files, request.skip):
            names = [{"file": sample.name} for sample in samples]
            predictions = classification.predictions(names, logits, self._classes, request.top)
            yield from map(inputs.with_cells, predictions, (sample.cells for sample in samples))

    def _classify(
        self, files: Iterator[tuple[Path, Tag]], skip: Callable[[str], None]
    ) -> Iterator[tuple[Tensor, list[Tag]]]:
        """Yield batches of logits, with the tags of their files. Threads decode the next batches meanwhile."""
        view, device = self._preprocessing, self.recipe.device
        model, channels_last = self._make_model(), not self.recipe.has_model_file  # a user's `view` may fail with it
        if channels_last:
            model = model.to(memory_format=torch.channels_last)
        size = max(1, EVALUATION_PIXELS[device] // view.size**2)
        for batch in decoded_ahead(iter(lambda: list(islice(files, size)), []), view):
            for problem in (image for image, _ in batch if isinstance(image, DataError)):
                skip(str(problem))
            if readable := [(image, tag) for image, tag in batch if isinstance(image, Tensor)]:
                images = torch.stack([image for image, _ in readable]).to(device)
                yield model(view.normalized(images, channels_last)), [tag for _, tag in readable]

    def _make_model(self) -> nn.Module:
        view = self._preprocessing
        options = {key: value for key, value in self.recipe.model_options.items() if key != "standardize"}
        shape: dict[str, Any] = {"classes": len(self._classes), "image_size": view.size, "channels": len(view.mean)}
        if self.recipe.has_model_file:
            return self.loaded(models.of_user(self.recipe, **shape).make())
        adapter = self.files if (self.files / model_folder.ADAPTER_CONFIG).exists() else None
        return self.loaded(models.build(models.specify(self.recipe.model, **shape, **options), adapter))

    @cached_property
    def _classes(self) -> list[str]:
        if names := model_folder.saved_classes(self.run) or run_folder.read_result(self.run).get("classes"):
            return names
        if self.recipe.task in ("folder", "imagenet", "cifar10") and not self.recipe.synthetic:
            say(f"{self.run} has not stored the names of its classes, so they are numbered in alphabetical order")
        guessing = saved_model.data_fingerprint(self.run).get("loss of guessing")
        return _numbers(round(math.exp(guessing)) if guessing else self._synthetic_task().classes)

    @cached_property
    def _preprocessing(self) -> Preprocessing:
        if (path := self.files / preprocessing.FILE).exists():
            return Preprocessing.read(path)
        # Up to version 0.6 all follows from the recipe, but for the levels of deep images, which the loading code has
        view, options = self._synthetic_task().export.preprocessing, self.recipe.data_options
        if self.recipe.task in DATA_SETS and DATA_SETS[self.recipe.task].any_size:
            shorter_side = view.size if options.get("in_memory") else preprocessing.shorter_side(view.size)
            stored = STORED_RANGE.findall(model_folder.loading_code(self.run, single_file=True))
            levels = {kind: Range(float(black), float(white)) for kind, black, white in stored}
            if options.get("pixel_range"):
                levels = dict.fromkeys(Ranges._fields, Range(*options["pixel_range"]))
            view = replace(view, shorter_side=shorter_side, ranges=Ranges(**levels))
        return view

    def _synthetic_task(self) -> Any:
        return self._factory(self.recipe.model_copy(update={"synthetic": True}), False)


def _holds_packed_files(folder: Path) -> bool:
    return any(any(folder.glob("*/" * depth + pattern)) for depth in range(4) for pattern in PACKED)


def _numbers(classes: int) -> list[str]:
    return list(map(str, range(classes)))


MODELS = dict.fromkeys(TASKS, ImageClassifier)
