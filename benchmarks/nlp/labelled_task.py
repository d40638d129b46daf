"""Supply labelled texts, such as reviews, for classification by a pretrained encoder.

A held-out part of the training split does not depend on the seed, and keeps duplicate texts together. RoBERTa and
similar models take two tokens fewer than their `max_position_embeddings`.
"""

import zlib
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from benchmarks.common import interim
from benchmarks.common.wording import abridged
from benchmarks.nlp import unigram
from benchmarks.nlp.encoder_task import DataOptions, EncoderTask
from benchmarks.nlp.loading import labelled
from benchmarks.nlp.loading.split_files import SplitFiles
from benchmarks.nlp.migrate import texts as migrate
from benchmarks.nlp.models import hugging_face, vocabulary
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.training import Batch
from horovod_dpsgd.training.migrate.data import Layouts, unrecorded_layouts
from horovod_dpsgd.training.recorded_task import RecordedTask
from horovod_dpsgd.training.storage import earlier_runs
from horovod_dpsgd.training.storage.data_record import DataRecord, TrainedSamples

MEASURED = 2_000  # texts, roughly, that are tokenized at the start to tell how many are too long


class LabelledTask(EncoderTask, RecordedTask):
    """Classify whole texts. A batch is tokenized when it is needed, and padded to its longest text.

    Classes keep their sizes, so guessing has the entropy of their frequencies as its loss. The held-out error is also
    reported by class, which shows a model that always predicts the largest class.
    """

    _earlier: TrainedSamples | None = None  # what the weights of `init_from` were trained on

    def read(self, data_dir: Path, may_fetch: bool) -> None:
        options = self.options
        train, heldout, self.class_names = self._samples(data_dir)
        self.holds_out_test_split = self.files.heldout is not None and self.files.split == "test"
        self.tokenizer = hugging_face.encoder_tokenizer(self.encoder, "max_length", options.max_length, may_fetch)
        vocabulary.check_texts([text for text, _ in (*train, *heldout)], self.tokenizer, self.known_tokens())
        self.groups = self.class_names
        self.samples = len(train)
        self.heldout_samples = len(heldout)

        self.interim_samples = interim.size(self.recipe, options.interim_samples, len(heldout), "texts", self.say)
        by_class = sorted(heldout, key=lambda sample: sample.label)  # so that each class keeps its share
        chosen = interim.evenly_spread(self.interim_samples, len(heldout))
        self.parts = {"train": train, "heldout": heldout, "interim": [by_class[index] for index in chosen]}

        self.index = {name: index for index, name in enumerate(self.class_names)}
        self.counts = np.bincount([self.index[label] for _, label in train])
        self.checksum = sum(zlib.crc32(f"{label}\n{text}".encode()) for text, label in train) % 2**32
        sizes = [f"{name}: {count:,}" for name, count in zip(self.class_names, self.counts, strict=True)]
        self.data = f"{len(train):,} texts in {len(sizes)} classes ({abridged(sizes)}); held out: {len(heldout):,}"
        self._report_truncation()

    def _report_truncation(self) -> None:
        """Tell the user which share of the training texts is too long, as estimated from about `MEASURED` of them."""
        train = self.parts["train"]
        stride = 1 + len(train) // MEASURED
        tokenized = self.tokenizer([text for text, _ in train[::stride]], verbose=False).input_ids
        limit = self.tokenizer.model_max_length
        share = np.mean([len(tokens) > limit for tokens in tokenized])
        if share:
            self.say(f"about {share:.1%} of the texts are truncated to {limit} tokens (data_options.max_length)")

    def _samples(self, data: Path) -> labelled.Parts:
        """Return the training texts, the held-out texts and the class names. A resumed run keeps those it recorded."""
        options = self.options
        self.record = self.recipe.data_record()
        if self.record:
            self.files, reader = find_files(data, options, self.record, self.say, self.record.classes)
            return self._recorded_samples(self.record, reader, data)
        rules = unrecorded_layouts(self.recipe.stored_run)
        if rules is not Layouts.TODAY:
            reader = _reader(options, self.say)
            self.files, parts = migrate.labelled_parts(rules, data, options.heldout, reader, options.group_column)
            return parts
        self.files, reader = find_files(data, options, None, self.say)
        self._earlier = earlier_runs.trained_before(self.recipe)
        parts, _ = new_parts(self.files, reader, options, self._earlier)
        return parts

    def _recorded_samples(self, record: DataRecord, reader: labelled.Reader, data: Path) -> labelled.Parts:
        """Return the samples that a resumed run began with, and tell the user how the files differ from them now."""
        found = [sample for part in reader.parts(self.files) for sample in part]
        train, heldout = labelled.as_recorded(record, found)
        if not train or not heldout:
            missing = "held-out" if train else "training"
            advice = "restore them, or start a new run on the present data with --init-from"
            raise DataError(f"{data} lacks the {missing} texts that the run began with: {advice}")
        lost = len(record.heldout.digests) - len(heldout)
        if lost:
            self.say(f"warning: {lost:,} of the run's held-out texts are no longer in {data}, and are left out")
        new = len(set(labelled.unlike(found, heldout)).difference(train))
        if new:
            self.say(f"{new:,} texts or labels in {data} are newer than the run, which keeps those that it began with")
        lost_training = len(record.train.digests) - len(train)
        if lost_training:
            self.resume_problem = f"{lost_training:,} of the run's training texts are missing in {data}, or were edited"
        return train, heldout, record.classes

    def samples_in_use(self) -> DataRecord:
        parts = (self.parts["train"], self.parts["heldout"], self.class_names)
        return labelled.make_record(parts, self.files)._replace(earlier=self._earlier)

    def largest_batch(self, samples: int) -> Batch:
        """Return copies of the longest text, since a group of texts is as wide as its longest."""
        characters = np.array([len(text) for text, _ in self.parts["train"]])
        candidates = self.batch("train", torch.from_numpy(np.argsort(-characters)[:samples]))
        _, _, candidates_mask = candidates
        rows = candidates_mask.sum(1).argmax().repeat(samples)
        tokens, labels, attention_mask = (field[rows] for field in candidates)
        attention_mask[:, 0] = 0  # a mask without zeros is dropped, and attention then needs less memory than in a run
        return tokens, labels, attention_mask

    def batch(self, part: str, indices: Tensor) -> Batch:
        samples = [self.parts[part][index] for index in indices.tolist()]
        inputs = self.tokenizer([text for text, _ in samples], padding=True, truncation=True, return_tensors="pt")
        labels = torch.tensor([self.index[label] for _, label in samples])
        return inputs.input_ids, labels, inputs.attention_mask

    @property
    def chance_loss(self) -> float:
        return unigram.entropy(self.counts)

    def known_by(self) -> dict[str, float]:
        return {"samples": self.samples, "checksum": self.checksum}


def new_parts(
    files: SplitFiles, reader: labelled.Reader, options: DataOptions, earlier: TrainedSamples | None
) -> tuple[labelled.Parts, str | None]:
    """Return the samples of a new run, and the column whose groups they keep together.

    Args:
        earlier: What its initial weights were trained on, which is not held out.
    """
    group_column = labelled.find_group_column(files, reader, options.group_column)
    parts = labelled.load(files, reader, group_column)
    if earlier:
        parts = labelled.without_trained(parts, files, reader, group_column, earlier)
    return labelled.without_copies(parts, files, reader.say), group_column


def find_files(
    data: Path, options: DataOptions, record: DataRecord | None, say: labelled.Say, classes: Sequence[str] = ()
) -> tuple[SplitFiles, labelled.Reader]:
    """Return the files of a record, or else those that a new run finds in `data`, and how to read them.

    Args:
        classes: Those of a stored run. If they are the indices of a Parquet file, its names do not replace them.
    """
    reader = _reader(options, say)
    files = SplitFiles.recorded(record, data) or labelled.find(data, options.heldout, reader)
    if labelled.are_numbers(classes) and not set(classes) <= set(reader.schema(files.train.paths[0])):
        reader = reader._replace(uses_schemas=False)
    return files, reader


def _reader(options: DataOptions, say: labelled.Say) -> labelled.Reader:
    return labelled.Reader((options.text_column, options.label_column), say, options.missing_labels)
