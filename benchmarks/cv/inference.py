"""`evaluate` and `predict` for image classifiers."""

import math
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import Any, TypeVar

import torch
from torch import Tensor, nn

from benchmarks.common import classification, inputs
from benchmarks.common.loading import splits
from benchmarks.common.loading.data_record import count_among
from benchmarks.common.trained_model import Evaluation, Prediction, Request, TrainedModel, describe_part
from benchmarks.cv import models
from benchmarks.cv.image_task import EVALUATION_PIXELS, saved_checksums
from benchmarks.cv.loading import layouts, preprocessing, recorded
from benchmarks.cv.loading.data_options import data_set_of
from benchmarks.cv.loading.datasets import DATA_SETS
from benchmarks.cv.loading.decoding import decoded_ahead
from benchmarks.cv.loading.image_files import SUFFIXES, ImageFiles
from benchmarks.cv.loading.image_tables import COLUMNS
from benchmarks.cv.loading.layouts import LayoutOptions
from benchmarks.cv.loading.pixels import Range, Ranges
from benchmarks.cv.loading.preprocessing import Preprocessing
from benchmarks.cv.tasks import TASKS
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training import Task
from horovod_dpsgd.training.storage import model_folder, run_folder, saved_model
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
        evaluation = classification.evaluate(batches, classes, describe_part(task, part), samples, learners)
        if part == "train":
            return evaluation._replace(trained_on=samples)
        if self.record and task.heldout_files:
            data = f"{evaluation.data}, as the run has recorded it: {self.record.heldout.source}"
            copies = count_among(task.heldout_files.digests[task.evaluated], self.record.train.digests)
            return evaluation._replace(data=data, trained_on=copies)
        return evaluation

    def task_of_training(self, data_dir: Path | None, learners: Learners) -> Task:
        if self.record:  # then lost training images cannot change the held-out part
            return self.make_task(learners, data_dir=data_dir)
        task = super().task_of_training(data_dir, learners)
        if not self.was_trained_on(task) and learners.rank == 0:
            say("warning: the data have changed, and the run has no record of them: it may have held out other images")
        return task

    def may_have_moved_to(self, data_dir: Path) -> bool:
        is_likely = super().may_have_moved_to(data_dir)
        stored = self.recipe.data_dir
        if not stored or (data_dir.is_file() and data_dir.name != stored.name):
            return False
        if self._has_fixed_layout or (is_likely and not self.record):
            return is_likely
        if self.record and self.record.heldout.split != "train" and not is_likely:
            return False  # a copy has a held-out split of its own
        search = recorded.Search(self._layout_options(), self.recipe.legacy, self.record, self.run)
        try:
            _, train, heldout, *_ = data_set_of(self.recipe).find(data_dir, False, search)
        except DataError:  # other data need no training split
            return False
        assert isinstance(train, ImageFiles) and isinstance(heldout, ImageFiles)
        if self.record:
            return recorded.is_copy(self.record, train, heldout)
        return train.checksums() == saved_checksums(self.files)

    def was_trained_on(self, task: Task) -> bool:
        return bool(self.record) or super().was_trained_on(task)

    def evaluate_split(self, data_dir: Path | None, name: str | None, learners: Learners) -> Evaluation:
        data = data_dir or self.recipe.data_dir
        split = name and splits.SPLITS.get(name.lower(), name)
        is_packed = data is None or (self._has_fixed_layout and _holds_packed_files(data))
        if data is None or is_packed or (self._has_fixed_layout and not data_dir and not (data / "train").is_dir()):
            if split not in (None, "train", "valid", "test"):
                raise DataError(f"task {self.recipe.task} has only the splits train and test, and no {name}")
            if split == "valid" and learners.rank == 0:
                say(f"task {self.recipe.task} validates on its test split, so that is scored")
            options = self.recipe.data_options
            whole = {key: value for key, value in options.items() if key not in ("subset", "heldout_subset")}
            is_synthetic = self.recipe.synthetic and not data
            task = self.make_task(learners, data_dir=data, data_options=whole, synthetic=is_synthetic)
            return self.evaluate_task(task, learners, "train" if split == "train" else "heldout")
        if split == "train" and self.record and not data_dir:
            return self.evaluate_task(self.task_of_training(data, learners), learners, "train")
        files = self._read_split(data, name, is_own=not data_dir)
        for line in files.remarks if learners.rank == 0 else ():
            say(line)
        samples = len(files.labels)
        own = ((files.path(k), int(files.labels[k])) for k in range(learners.rank, samples, learners.size))
        classified = self._classify(own, lambda problem: say(f"warning: {problem}: it is left out"))
        batches = ((logits, torch.tensor(labels, device=logits.device)) for logits, labels in classified)
        data_name = f"{samples:,} images from {files.source}"
        evaluation = classification.evaluate(batches, self._classes, data_name, samples, learners)
        record = self.record
        if record:
            return evaluation._replace(trained_on=learners.by_first(lambda: recorded.count_trained_on(record, files)))
        if data_dir and learners.rank == 0:
            say("the run has no record of its training images, so some of them may be among these")
        return evaluation

    def _read_split(self, data: Path, name: str | None, is_own: bool) -> ImageFiles:
        """Read a split as it is now. The run's own have their labels from where the run had, if it had the split."""
        if is_own:
            if self.record:
                options = self._layout_options(manifests=list(self.record.tables))
            elif data.is_file():
                options = self._layout_options(manifests=[data.name])
            else:
                options = self._layout_options()
            data = recorded.folder_of(data)
            with suppress(layouts.MissingSplit):
                return layouts.read_split(data, name, self._classes, options, self.recipe.legacy, self.run)
        # The run's choice of tables is of its own splits. The names of columns may hold for others too
        return layouts.read_split(data, name, self._classes, self._layout_options(manifests=None))

    def _layout_options(self, **changes: object) -> LayoutOptions:
        own = {key: value for key, value in self.recipe.data_options.items() if key in LayoutOptions.model_fields}
        return LayoutOptions.model_validate(own | changes)

    @property
    def _has_fixed_layout(self) -> bool:
        return self._preprocessing.shorter_side is None

    def sources(self) -> list[Path]:
        data = self.recipe.data_dir
        if not data:
            return super().sources()
        tables = self.recipe.data_options.get("manifests") or []
        return [*super().sources(), *(data / table for table in tables)]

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
        view = self._preprocessing
        device = self.recipe.device
        model = self._make_model()
        channels_last = not self.recipe.has_model_file  # a user's `view` may fail with it
        if channels_last:
            model = model.to(memory_format=torch.channels_last)
        size = max(1, EVALUATION_PIXELS[device] // view.size**2)
        for batch in decoded_ahead(iter(lambda: list(islice(files, size)), []), view):
            for problem in (image for image, _ in batch if isinstance(image, DataError)):
                skip(str(problem))
            readable = [(image, tag) for image, tag in batch if isinstance(image, Tensor)]
            if readable:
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
        names = model_folder.saved_classes(self.run) or run_folder.read_result(self.run).get("classes")
        if names:
            return names
        if self.recipe.task in ("folder", "imagenet", "cifar10") and not self.recipe.synthetic:
            say(f"{self.run} has not stored the names of its classes, so they are numbered in alphabetical order")
        guessing = saved_model.data_fingerprint(self.run).get("loss of guessing")
        return _numbers(round(math.exp(guessing)) if guessing else self._synthetic_task().classes)

    @cached_property
    def _preprocessing(self) -> Preprocessing:
        path = self.files / preprocessing.FILE
        if path.exists():
            return Preprocessing.read(path)
        # Without that file all follows from the recipe, but for the levels of deep images, which the loading code has
        view = self._synthetic_task().export.preprocessing
        options = self.recipe.data_options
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
