"""Score an encoder on labelled texts or on passages, and classify new texts."""

from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from itertools import compress, islice
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from benchmarks.common import classification, pretrained
from benchmarks.common.inputs import with_cells
from benchmarks.common.options import parse
from benchmarks.common.recorded_classifier import Found, RecordedClassifier
from benchmarks.common.trained_model import Evaluation, Prediction, Request, describe_part
from benchmarks.common.wording import abridged
from benchmarks.nlp import passage_task
from benchmarks.nlp.encoder_task import EVALUATION_BATCH, DataOptions, ModelOptions, grouped, logits_of, make_classifier
from benchmarks.nlp.inference import inputs
from benchmarks.nlp.inference.text_model import TextModel
from benchmarks.nlp.labelled_task import find_files, new_parts
from benchmarks.nlp.loading import labelled, layouts
from benchmarks.nlp.loading.texts import Text
from benchmarks.nlp.loading.tokenizing import for_transformers
from benchmarks.nlp.models import hugging_face, vocabulary
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training import Batch
from horovod_dpsgd.training.storage.data_record import DataRecord, count_among
from horovod_dpsgd.training.storage.export import model_folder, saved_model
from horovod_dpsgd.training.task import to_device

Sample = tuple[Any, str]  # a text or the tokens of a passage, and the name of its class


class TextClassifier(TextModel, RecordedClassifier):
    options = ("prompts", "top")

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._options = parse(DataOptions, "data_options", self.recipe.data_options)
        self._is_of_passages = "loss of guessing" in saved_model.data_fingerprint(self.run)  # see the tasks' `known_by`

    def evaluate_task(self, task: Any, learners: Learners, part: str = "heldout") -> Evaluation:
        if task.tokenizer.is_fast:
            learners.by_first(lambda: self.check_tokenizer(task.tokenizer.backend_tokenizer))
        batches = self._logits(self.loaded(task.make_model()), task.shard_batches(part, learners.rank, learners.size))
        samples = task.samples if part == "train" else task.heldout_samples
        evaluation = classification.evaluate(batches, task.class_names, describe_part(task, part), samples, learners)
        return evaluation._replace(trained_on=self._trained_on(task.parts[part]))

    def evaluate_data(self, data_dir: Path | None, split: str | None, learners: Learners) -> Evaluation:
        data = data_dir or self.recipe.data_dir
        if not data or (not data_dir and split == "train"):
            return super().evaluate_data(None, split, learners)
        samples = self.read_together(lambda: self._read(data, split, learners.rank == 0), learners)
        unknown = {label for _, label in samples}.difference(self._classes)
        if unknown:
            known = abridged(self._classes)
            raise DataError(f"{data} has the labels {abridged(sorted(unknown))}, but the run only {known}")
        return self._evaluate_samples(samples, str(data), learners)

    def find_as_recorded(self, data: Path, record: DataRecord) -> DataRecord:
        files, reader = find_files(data, self._options, record, _stay_silent, record.classes)
        train, heldout = reader.parts(files)
        classes = tuple(sorted({label for _, label in (*train, *heldout)}))
        if set(classes) <= set(record.classes):
            classes = record.classes
        return labelled.make_record((train, heldout, classes), files)

    def find_version(self, data: Path, record: DataRecord) -> Found:
        files, reader = find_files(data, self._options, None, _stay_silent, record.classes)
        parts, group_column = new_parts(files, reader, self._options, record.earlier)
        samples = [*parts[0], *parts[1]]

        def evaluate(scored: np.ndarray, description: str, learners: Learners) -> Evaluation:
            return self._evaluate_samples(list(compress(samples, scored)), description, learners)

        groups = labelled.groups_of(samples, files, reader, group_column)
        return Found(labelled.make_record(parts, files), groups, evaluate)

    def _evaluate_samples(self, samples: Sequence[Sample], source: str, learners: Learners) -> Evaluation:
        own = samples[learners.rank :: learners.size]
        batches = (self._batch(own[at : at + EVALUATION_BATCH]) for at in range(0, len(own), EVALUATION_BATCH))
        model = self._make_model()
        self._check_vocabulary([text for text, _ in samples], model)  # of all ranks, so that all raise
        logits = self._logits(model, batches)
        name = f"{len(samples):,} samples from {source}"
        evaluation = classification.evaluate(logits, self._classes, name, len(samples), learners)
        return evaluation._replace(trained_on=self._trained_on(samples))

    def _check_vocabulary(self, texts: Sequence[Any], model: Any) -> None:
        """Raise DataError if these texts or passages have a token that the model lacks."""
        known = vocabulary.size_of(model.config)
        if texts and isinstance(texts[0], str):
            vocabulary.check_texts(texts, self._tokenizer, known)
        else:
            vocabulary.check_tokens(map(np.max, texts), self._tokenizer, known)

    def _trained_on(self, samples: Sequence[Sample]) -> int:
        texts = (text for text, _ in samples)
        return count_among(labelled.digests(texts), self.trained.digests) if self.record else 0

    def _read(self, data: Path, split: str | None, speaks: bool) -> Sequence[Sample]:
        options = self._options
        remark = say if speaks else _stay_silent
        columns = options.text_column, options.label_column
        reader = labelled.Reader(columns, remark, options.missing_labels, not labelled.are_numbers(self._classes))

        def has_classes(test: Text, folder: Path) -> bool:
            return not reader.labels_in(test, folder, "test").isdisjoint(self._classes)

        folder, part, text = layouts.scored_part(data, ["passages"], split, labelled.NOT_A_CLASS, has_classes)
        names = {path: layouts.END.sub("", path.name) for path in text.paths}
        if text.reader or not (self._is_of_passages and set(names.values()) & set(self._classes)):
            return reader.part(text, folder, part)
        remark(f"read {layouts.listed(text.paths)} as running text: all passages are used")
        how = self.saved_tokenizer(), options.block_size - 2, options.tokenize == "lines", speaks
        return [(passage, name) for path, name in names.items() for passage in passage_task.cut(path, *how)]

    def _batch(self, samples: Sequence[Sample]) -> Batch:
        texts, names = zip(*samples, strict=True)
        labels = torch.tensor(list(map(self._classes.index, names)))
        if isinstance(texts[0], str):
            encoded = self._encoded(texts)
            return encoded.input_ids, labels, encoded.attention_mask
        ends = self._tokenizer.cls_token_id, self._tokenizer.sep_token_id
        return torch.from_numpy(np.pad(np.array(texts, np.int64), ((0, 0), (1, 1)), constant_values=ends)), labels

    def _logits(self, model: nn.Module, batches: Iterable[Batch]) -> Iterator[tuple[Tensor, Tensor]]:
        for batch in batches:
            yield self._logits_in_order(model, batch), batch[1].to(self.recipe.device)

    def _logits_in_order(self, model: nn.Module, batch: Batch) -> Tensor:
        """Return the logits of a batch that is still on the host. Padded texts are computed in groups by length."""
        device = self.recipe.device
        if len(batch) == 2:
            return logits_of(model, to_device(batch, device))
        rows, groups = zip(*grouped(batch, 1, device), strict=True)
        logits = torch.cat([logits_of(model, to_device(group, device)) for group in groups])
        return logits[torch.cat(rows).argsort()]

    def predict(self, request: Request) -> Iterator[Prediction]:
        model = self._make_model()
        texts = self._readable_inputs(request, model)
        truncated = 0
        while some := list(islice(texts, EVALUATION_BATCH)):
            encoded = self._encoded([each.text.strip() for each in some])
            truncated += int((encoded.attention_mask.sum(1) == self._tokenizer.model_max_length).sum())
            no_labels = torch.zeros(len(some))
            logits = self._logits_in_order(model, (encoded.input_ids, no_labels, encoded.attention_mask))
            fields = [{"text": each.text, "input": each.source} for each in some]
            predictions = classification.predictions(fields, logits, self._classes, request.top)
            yield from map(with_cells, predictions, (each.others for each in some), strict=True)
        if truncated:
            say(f"{truncated:,} of the texts were classified by their first {self._tokenizer.model_max_length} tokens")

    def _readable_inputs(self, request: Request, model: Any) -> Iterator[inputs.Input]:
        """Yield the inputs, but skip those with a token that the model lacks."""
        lacks_tokens = len(self._tokenizer) > vocabulary.size_of(model.config)
        for each in inputs.read(request, [self._options.text_column, "text"]):
            try:
                if lacks_tokens:
                    self._check_vocabulary([each.text.strip()], model)
            except DataError as problem:
                request.skip(f"{each.source}: {problem}")
            else:
                yield each

    def _encoded(self, texts: Sequence[str]) -> Any:
        return self._tokenizer(list(texts), padding=True, truncation=True, return_tensors="pt")

    def _make_model(self) -> nn.Module:
        if self.has_config:
            model = pretrained.saved_model("AutoModelForSequenceClassification", self.files)
        else:
            encoder = self.recipe.model.removeprefix(hugging_face.PREFIX)
            tuning = parse(ModelOptions, "model_options", self.recipe.model_options)
            model = make_classifier(encoder, len(self._classes), tuning.lora_rank, may_fetch=True, options=tuning)
        hugging_face.limit_length(self._tokenizer, model)  # an older run may have saved a higher limit
        return self.loaded(model)

    @cached_property
    def _classes(self) -> list[str]:
        self.file(model_folder.CLASSES, "the names of its classes")
        return model_folder.saved_classes(self.run)

    @cached_property
    def _tokenizer(self) -> Any:
        tokenizer = for_transformers(self.saved_tokenizer())
        if self._is_of_passages:  # the saved limit may be that of the model
            tokenizer.model_max_length = self._options.block_size
        return tokenizer


def _stay_silent(_line: str) -> None:
    """Stand in for `say` on other ranks, and where data are only read for a comparison."""
