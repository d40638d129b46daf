"""Classify labelled texts, such as reviews, by a pretrained encoder."""

import zlib
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from benchmarks.common import interim
from benchmarks.common.loading.data_record import DataRecord, Part
from benchmarks.common.wording import abridged
from benchmarks.nlp import unigram
from benchmarks.nlp.encoder_task import EncoderTask
from benchmarks.nlp.loading import labelled
from benchmarks.nlp.loading.split_files import SplitFiles
from benchmarks.nlp.models import hugging_face
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.training import Batch

MEASURED = 2_000  # texts, roughly, that are tokenized at the start to tell how many are too long


class LabelledTask(EncoderTask):
    """Each text is one sample. A batch is tokenized when it is needed, and padded to its longest text.

    Classes keep their sizes, so guessing has the entropy of their frequencies as its loss. The held-out error is also
    reported by class, which shows a model that always predicts the largest class.
    """

    def read(self, data_dir: Path, may_fetch: bool) -> None:
        options = self.options
        remark = self.say
        train, heldout, self.class_names = self._samples(data_dir)
        self.tokenizer = hugging_face.encoder_tokenizer(self.encoder, "max_length", options.max_length, may_fetch)
        self.parts = {"train": train, "heldout": heldout}
        self.groups = self.class_names
        self.samples, self.heldout_samples = len(train), len(heldout)
        self.interim_samples = interim.size(self.recipe, options.interim_samples, len(heldout), "texts", remark)
        by_class = sorted(heldout, key=lambda sample: sample.label)  # so that each class keeps its share
        self.parts["interim"] = [by_class[index] for index in interim.evenly_spread(self.interim_samples, len(heldout))]
        self.index = {name: index for index, name in enumerate(self.class_names)}
        self.counts = np.bincount([self.index[label] for _, label in train])
        self.checksum = sum(zlib.crc32(f"{label}\n{text}".encode()) for text, label in train) % 2**32
        sizes = [f"{name}: {count:,}" for name, count in zip(self.class_names, self.counts, strict=True)]
        classes = f"{len(sizes)} classes ({abridged(sizes)})"
        self.data = f"{len(train):,} texts in {classes}; held out: {len(heldout):,}"
        longest = self.tokenizer.model_max_length
        some = self.tokenizer([text for text, _ in train[:: 1 + len(train) // MEASURED]], verbose=False).input_ids
        if share := np.mean([len(tokens) > longest for tokens in some]):
            remark(f"about {share:.1%} of the texts are truncated to {longest} tokens (data_options.max_length)")

    def _samples(self, data: Path) -> labelled.Parts:
        options = self.options
        record = self.data_record
        is_legacy = "unrecorded_splits" in self.recipe.legacy
        columns = options.text_column, options.label_column
        reader = labelled.Reader(columns, self.say, options.missing_labels, uses_schemas=not is_legacy)
        self.files = SplitFiles.recorded(record, data) or labelled.find(data, options.heldout, reader, is_legacy)
        if not record:
            return labelled.load(self.files, reader, options.group_column)
        found = [sample for part in reader.parts(self.files) for sample in part]
        train, heldout = labelled.as_recorded(record, found)
        if not train or not heldout:
            raise DataError(f"{data} lacks the {'held-out' if train else 'training'} texts that the run began with")
        if lost := len(record.heldout.digests) - len(heldout):
            self.say(f"warning: {lost:,} of the run's held-out texts are no longer in {data}, and are left out")
        if new := len(set(found).difference(train, heldout)):
            self.say(f"{new:,} texts or labels in {data} are newer than the run, which keeps those that it began with")
        self.heldout_has_changed = bool(lost or new)
        return train, heldout, record.classes

    def save_data_record(self, folder: Path) -> None:
        def part(name: str) -> Part:
            texts, labels = zip(*self.parts[name], strict=True)
            return self.files.part(name, labelled.digests(texts), (self.index[label] for label in labels))

        if not self.data_record:
            DataRecord(self.class_names, part("train"), part("heldout")).save(folder)

    def largest_batch(self, samples: int) -> Batch:
        lengths = np.array([len(text) for text, _ in self.parts["train"]])
        return self.batch("train", torch.from_numpy(np.resize(np.argsort(-lengths), samples)))

    def batch(self, part: str, indices: Tensor) -> Batch:
        texts, labels = zip(*(self.parts[part][index] for index in indices.tolist()), strict=True)
        inputs = self.tokenizer(list(texts), padding=True, truncation=True, return_tensors="pt")
        return inputs.input_ids, torch.tensor([self.index[label] for label in labels]), inputs.attention_mask

    @property
    def chance_loss(self) -> float:
        return unigram.entropy(self.counts)

    def known_by(self) -> dict[str, float]:
        return {"samples": self.samples, "checksum": self.checksum}
