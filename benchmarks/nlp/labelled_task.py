"""Classify labelled texts, such as reviews, by a pretrained encoder."""

import zlib
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from benchmarks.common.wording import abridged
from benchmarks.nlp import labelled, unigram
from benchmarks.nlp.encoder_task import EncoderTask
from benchmarks.nlp.models import hugging_face
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training import Batch

MEASURED = 2_000  # texts, roughly, that are tokenized at the start to tell how many are too long


class LabelledTask(EncoderTask):
    """Each text is one sample. A batch is tokenized when it is needed, and padded to its longest text.

    Classes keep their sizes, so guessing has the entropy of their frequencies as its loss. The held-out error is also
    reported by class, which shows a model that always predicts the largest class.
    """

    def read(self, data_dir: Path, may_fetch: bool) -> None:
        options, remark = self.options, say if may_fetch else lambda _line: None
        columns = options.text_column, options.label_column
        train, heldout, self.class_names = labelled.load(
            data_dir, options.heldout, columns, remark, options.missing_labels
        )
        self.tokenizer = hugging_face.encoder_tokenizer(self.encoder, "max_length", options.max_length, may_fetch)
        self.parts, self.groups = {"train": train, "heldout": heldout}, self.class_names
        self.samples, self.heldout_samples = len(train), len(heldout)
        if (limit := options.interim_samples) and limit < len(heldout):
            by_class = sorted(heldout, key=lambda sample: sample.label)  # so that each class keeps its share
            self.parts["interim"] = [by_class[index * len(heldout) // limit] for index in range(limit)]
            self.interim_samples = limit
            if self.evaluates_in_training:
                remark(
                    f"evaluations during training use {limit:,} of the {len(heldout):,} held-out texts "
                    "(data_options.interim_samples); the final one uses all"
                )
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

    def batch(self, part: str, indices: Tensor) -> Batch:
        texts, labels = zip(*(self.parts[part][index] for index in indices.tolist()), strict=True)
        inputs = self.tokenizer(list(texts), padding=True, truncation=True, return_tensors="pt")
        return inputs.input_ids, torch.tensor([self.index[label] for label in labels]), inputs.attention_mask

    @property
    def chance_loss(self) -> float:
        return unigram.entropy(self.counts)

    def known_by(self) -> dict[str, float]:
        return {"samples": self.samples, "checksum": self.checksum}
