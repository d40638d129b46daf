"""`evaluate` and `predict` for image classifiers."""

import math
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from benchmarks.common import classification, inputs
from benchmarks.common.loading import splits
from benchmarks.common.recorded_classifier import Found, RecordedClassifier
from benchmarks.common.trained_model import Evaluation, Prediction, Request, describe_part
from benchmarks.cv import migrate, models
from benchmarks.cv.image_task import EVALUATION_PIXELS, saved_checksums
from benchmarks.cv.loading import layouts, preprocessing, recorded
from benchmarks.cv.loading.data_options import data_set_of
from benchmarks.cv.loading.datasets import DATA_SETS
from benchmarks.cv.loading.decoding import decoded_ahead
from benchmarks.cv.loading.image_files import SUFFIXES, ImageFiles, joined
from benchmarks.cv.loading.image_tables import COLUMNS
from benchmarks.cv.loading.layouts import LayoutOptions
from benchmarks.cv.loading.pixels import Range, Ranges
from benchmarks.cv.loading.preprocessing import Preprocessing
from benchmarks.cv.tasks import TASKS
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training import Task
from horovod_dpsgd.training.storage import run_folder
from horovod_dpsgd.training.storage.data_record import DataRecord, are_complete, count_among
from horovod_dpsgd.training.storage.export import model_folder, saved_model
from horovod_dpsgd.training.task import to_device

PACKED = ("*-ubyte*", "*_batch")  # the files of MNIST and CIFAR-10
STORED_RANGE = re.compile(r"(integers|floats)=Range\(black=([^,]+), white=([^)]+)\)")


class ImageClassifier(RecordedClassifier):
    options = ("top",)

    def evaluate_task(self, task: Any, learners: Learners, part: str = "heldout") -> Evaluation:
        model = self.built(task.make_model)
        shard = (to_device(each, self.recipe.device) for each in task.shard_batches(part, learners.rank, learners.size))
        batches = ((task.logits(model, images), labels) for images, labels in shard)
        samples = task.samples if part == "train" else task.heldout_samples
        classes = task.class_names or _numbers(task.classes)
        evaluation = classification.evaluate(batches, classes, describe_part(task, part), samples, learners)
        if part == "train":
            return evaluation._replace(trained_on=samples)
        if self.record and task.heldout_files:
            data = f"{evaluation.data}, as the run has recorded it: {self.record.heldout.source}"
            copies = count_among(task.heldout_files.digests[task.evaluated], self.trained.digests)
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
        """Without a record, the first image of each class tells a copy of the run's data."""
        is_likely = super().may_have_moved_to(data_dir)
        if not self.recipe.data_dir or self._is_other_table(data_dir):
            return False
        if self._has_fixed_layout or is_likely:
            return is_likely
        try:
            train, _ = self._find(data_dir, self._search())
        except DataError:  # other data need no training split
            return False
        return train.checksums() == saved_checksums(self.files)

    def find_as_recorded(self, data: Path, record: DataRecord) -> DataRecord:
        # The images that are in place are known by their names, and the task has reported the others
        search = self._search().like(record, recorded.folder_of(data))
        train, heldout = self._find(data, search)
        return recorded.make_record(train.root, train, heldout)

    def find_version(self, data: Path, record: DataRecord) -> Found | None:
        has_other_name = not super().may_have_moved_to(data) and not self.is_own_place(data)
        if self._is_other_table(data) or (has_other_name and not record.has_own_split):
            return None  # a version of these data has a held-out split too, which `evaluate_split` finds
        train, heldout = self._find(data, self._search()._replace(earlier=record.earlier))
        if are_complete(record.train.digests) and not are_complete(train.digests):
            train = train.with_digests()
            heldout = heldout.with_digests()
        images = joined(train, heldout)

        def evaluate(scored: np.ndarray, description: str, learners: Learners) -> Evaluation:
            files = replace(images.select(scored), source=description)
            return self._evaluate_files(files.numbered_by(self._classes), learners)

        return Found(recorded.make_record(train.root, train, heldout), images.groups, evaluate)

    def _is_other_table(self, data: Path) -> bool:
        stored = self.recipe.data_dir
        return data.is_file() and not (stored and stored.name == data.name)

    def _search(self) -> recorded.Search:
        return recorded.Search(self._layout_options(), migrate.layout_of(self.run), run=self.run)

    def _find(self, data: Path, search: recorded.Search) -> tuple[ImageFiles, ImageFiles]:
        """Return the training images and the held-out ones, both relative to the folder of the data set."""
        files = data_set_of(self.recipe).find(data, False, search)
        assert isinstance(files.train, ImageFiles) and isinstance(files.heldout, ImageFiles)
        return files.train.relative_to(files.root), files.heldout.relative_to(files.root)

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
        evaluation = self._evaluate_files(files, learners)
        if data_dir and not self.record and learners.rank == 0:
            say("the run has no record of its training images, so some of them may be among these")
        return evaluation

    def _evaluate_files(self, files: ImageFiles, learners: Learners) -> Evaluation:
        samples = len(files.labels)
        own = ((files.path(k), int(files.labels[k])) for k in range(learners.rank, samples, learners.size))
        classified = self._classify(own, lambda problem: say(f"warning: {problem}: it is left out"))
        batches = ((logits, torch.tensor(labels, device=logits.device)) for logits, labels in classified)
        data_name = f"{samples:,} images from {files.source}"
        evaluation = classification.evaluate(batches, self._classes, data_name, samples, learners)
        if not self.record:
            return evaluation
        trained_on = learners.by_first(lambda: recorded.count_trained_on(self.trained, files))
        return evaluation._replace(trained_on=trained_on)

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
                return layouts.read_split(data, name, self._classes, options, self.run, migrate.layout_of(self.run))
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
            yield from map(inputs.with_cells, predictions, (sample.cells for sample in samples), strict=False)

    def _classify[Tag](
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
            return self.built(models.of_user(self.recipe, **shape).build)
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
