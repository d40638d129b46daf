"""Classification by a pretrained encoder: from which of several texts is a passage?

--data-dir DIR holds train/CLASS.txt and valid/CLASS.txt for each class, directly or in a folder passages.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Literal

import numpy as np
import torch
from pydantic import Field
from torch import Tensor, nn
from torch.nn import functional as F

from benchmarks import lora
from benchmarks.nlp import token_files
from benchmarks.nlp.models import hugging_face
from benchmarks.nlp.texts import PlainText
from benchmarks.nlp.tokenizing import Given
from benchmarks.options import Options, parse
from horovod_dpsgd.errors import DataError, RecipeError
from horovod_dpsgd.training import Batch, Recipe, Score, Task

EVALUATION_BATCH = 64


class DataOptions(Options):
    block_size: int = Field(128, ge=4)  # tokens in a passage, with [CLS] and [SEP]
    heldout_blocks: int | None = Field(None, gt=0)  # at most so many of each class


class ModelOptions(lora.Tuning):
    pretrained: Literal[True] = True


class PassageTask(Task):
    """A batch holds tokens [B, block_size] and labels [B].

    Each class has as many passages as the shortest text, evenly spread over its own. So guessing has the loss ln K.
    """

    def __init__(self, recipe: Recipe, may_fetch: bool = True) -> None:
        self.options = parse(DataOptions, "data_options", recipe.data_options)
        self.lora_rank = parse(ModelOptions, "model_options", recipe.model_options).lora_rank
        if recipe.synthetic or recipe.data_dir is None or not recipe.model.startswith(hugging_face.PREFIX):
            raise RecipeError("task passages needs a model hf:NAME_OR_FOLDER and --data-dir, and has no --synthetic")
        self.encoder = recipe.model.removeprefix(hugging_face.PREFIX)
        train, valid = _files(recipe.data_dir)
        self.classes = len(train)
        self.ends = hugging_face.encoder_ends(self.encoder, self.options.block_size, may_fetch)
        if may_fetch:
            hugging_face.classifier(self.encoder, self.classes, may_fetch)  # puts it into the cache for the others
        self.parts = {
            "train": self._passages(train, None, may_fetch),
            "heldout": self._passages(valid, self.options.heldout_blocks, may_fetch),
        }
        self.samples, self.heldout_samples = (len(labels) for _, labels in self.parts.values())
        self.data = (
            f"{self.samples:,} passages of {self.options.block_size} tokens in {self.classes} classes; "
            f"held out: {self.heldout_samples:,}"
        )

    def _passages(self, files: list[Path], most: int | None, may_fetch: bool) -> Batch:
        size, texts = self.options.block_size - len(self.ends), []
        for file in files:
            tokens = token_files.load(PlainText((file,)), Given(self.encoder, may_fetch), file.stem, may_fetch).numbers
            if len(tokens) < size:
                raise DataError(f"{file}: {len(tokens)} tokens are not enough for a passage of {size}")
            texts.append(tokens[: len(tokens) // size * size].reshape(-1, size))
        each = min(min(len(text), most or len(text)) for text in texts)
        chosen = np.concatenate([text[np.arange(each) * len(text) // each] for text in texts], dtype=np.int64)
        passages = np.pad(chosen, ((0, 0), (1, 1)), constant_values=self.ends)
        return torch.from_numpy(passages), torch.arange(len(texts)).repeat_interleave(each)

    def make_model(self) -> nn.Module:
        model = hugging_face.classifier(self.encoder, self.classes, may_fetch=False)
        head = [name for name, part in model.named_children() if part is not model.base_model and lora.layers(part)]
        return lora.adapted(model, self.lora_rank, head)

    def train_batches(self, indices: Iterable[Tensor]) -> Iterator[Batch]:
        tokens, labels = self.parts["train"]
        return ((tokens[chosen], labels[chosen]) for chosen in indices)

    def shard_batches(self, part: str, shard: int, shards: int) -> Iterator[Batch]:
        tokens, labels = (tensor[shard::shards] for tensor in self.parts[part])
        for at in range(0, len(labels), EVALUATION_BATCH):
            yield tokens[at : at + EVALUATION_BATCH], labels[at : at + EVALUATION_BATCH]

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        tokens, labels = batch
        return F.cross_entropy(model(input_ids=tokens).logits.float(), labels)

    def score(self, model: nn.Module, batch: Batch) -> Score:
        tokens, labels = batch
        return Score.of(model(input_ids=tokens).logits, labels)


def _files(data_dir: Path) -> tuple[list[Path], list[Path]]:
    """Return the training texts and the held-out texts, by class. Raises DataError unless the classes are the same."""
    folder = data_dir / "passages" if (data_dir / "passages").is_dir() else data_dir
    train, valid = (sorted(folder.glob(f"{part}/[!.]*.txt")) for part in ("train", "valid"))
    names = [", ".join(file.name for file in files) or "none" for files in (train, valid)]
    if len(train) < 2 or names[0] != names[1]:
        raise DataError(
            f"{folder} must hold train/CLASS.txt and valid/CLASS.txt for the same two or more classes: "
            f"train has {names[0]}; valid has {names[1]}"
        )
    return train, valid
