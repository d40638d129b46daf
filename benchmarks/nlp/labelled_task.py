"""Supply labelled texts, such as reviews, for classification by a pretrained encoder."""

import zlib
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from benchmarks.common import interim
from benchmarks.common.loading.data_record import DataRecord, Part
from benchmarks.common.loading.rules import Rules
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
    """Classify whole texts. A batch is tokenized when it is needed, and padded to its longest text.

    Classes keep their sizes, so guessing has the entropy of their frequencies as its loss. The held-out error is also
    reported by class, which shows a model that always predicts the largest class.
    """

    def read(self, data_dir: Path, may_fetch: bool) -> None:
        options = self.options
        train, heldout, self.class_names = self._samples(data_dir)
        self.tokenizer = hugging_face.encoder_tokenizer(self.encoder, "max_length", options.max_length, may_fetch)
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
        record = self.data_record
        rules = Rules.of(self.recipe.legacy)
        columns = (options.text_column, options.label_column)
        reader = labelled.Reader(columns, self.say, options.missing_labels, uses_schemas=not rules.takes_anything)
        self.files = SplitFiles.recorded(record, data) or labelled.find(data, options.heldout, reader, rules)
        if record:
            return self._recorded_samples(record, reader, data)
        return labelled.load(self.files, reader, options.group_column)

    def _recorded_samples(self, record: DataRecord, reader: labelled.Reader, data: Path) -> labelled.Parts:
        """Return the samples that a resumed run began with, and tell the user how the files differ from them now."""
        found = [sample for part in reader.parts(self.files) for sample in part]
        train, heldout = labelled.as_recorded(record, found)
        if not train or not heldout:
            missing = "held-out" if train else "training"
            raise DataError(f"{data} lacks the {missing} texts that the run began with")
        lost = len(record.heldout.digests) - len(heldout)
        if lost:
            self.say(f"warning: {lost:,} of the run's held-out texts are no longer in {data}, and are left out")
        new = len(set(found).difference(train, heldout))
        if new:
            self.say(f"{new:,} texts or labels in {data} are newer than the run, which keeps those that it began with")
        self.heldout_has_changed = bool(lost or new)
        return train, heldout, record.classes

    def save_data_record(self, folder: Path) -> None:
        if not self.data_record:
            DataRecord(self.class_names, self._record_of("train"), self._record_of("heldout")).save(folder)

    def _record_of(self, part: str) -> Part:
        texts, labels = zip(*self.parts[part], strict=True)
        return self.files.part(part, labelled.digests(texts), (self.index[label] for label in labels))

    def largest_batch(self, samples: int) -> Batch:
        lengths = np.array([len(text) for text, _ in self.parts["train"]])
        longest = np.resize(np.argsort(-lengths), samples)  # repeats texts if there are too few
        return self.batch("train", torch.from_numpy(longest))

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
