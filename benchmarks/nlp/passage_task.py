"""Classification by a pretrained encoder: from which of several texts is a passage?

--data-dir DIR holds train/CLASS.txt and valid/CLASS.txt for each class, directly or in a folder passages.
"""

from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from benchmarks.common import interim
from benchmarks.common.loading import splits
from benchmarks.nlp.encoder_task import EncoderTask
from benchmarks.nlp.loading import layouts, token_files
from benchmarks.nlp.loading.texts import Text, WholeText
from benchmarks.nlp.loading.tokenizing import ExistingTokenizer, TokenizerSource
from benchmarks.nlp.models import hugging_face
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training import Batch


class PassageTask(EncoderTask):
    """Samples are passages of `block_size` tokens.

    Each class has as many passages as the shortest text, evenly spread over its own. So guessing has the loss ln K.
    """

    def read(self, data_dir: Path, may_fetch: bool) -> None:
        folder, train, valid = class_files(data_dir)
        names = [", ".join(file.name for file in files) or "none" for files in (train, valid)]
        if len(train) < 2 or names[0] != names[1]:
            raise DataError(
                f"{folder} must hold train/CLASS.txt and valid/CLASS.txt for the same two or more classes: "
                f"train has {names[0]}; valid has {names[1]}"
            )
        self.class_names = tuple(file.stem for file in train)
        self.tokenizer = hugging_face.encoder_tokenizer(self.encoder, "block_size", self.options.block_size, may_fetch)
        self.parts = {
            "train": self._passages(train, None, may_fetch),
            "heldout": self._passages(valid, self.options.heldout_blocks, may_fetch),
        }
        self.samples, self.heldout_samples = (len(labels) for _, labels in self.parts.values())
        self.tokens_per_sample = self.options.block_size
        if "unbounded_evaluations" not in self.recipe.legacy:
            limit = self.options.interim_samples
            self.interim_samples = interim.size(self.recipe, limit, self.heldout_samples, "passages", self.say)
            chosen = interim.evenly_spread(limit, self.heldout_samples)
            self.parts["interim"] = self.batch("heldout", torch.from_numpy(chosen))
        self.data = (
            f"{self.samples:,} passages of {self.options.block_size} tokens in {len(train)} classes; "
            f"held out: {self.heldout_samples:,}"
        )

    def _passages(self, files: list[Path], most: int | None, may_fetch: bool) -> Batch:
        ends = self.tokenizer.cls_token_id, self.tokenizer.sep_token_id
        source = ExistingTokenizer(self.encoder, may_fetch, by_lines=self.by_lines)
        texts = [cut(file, source, self.options.block_size - len(ends), self.by_lines, may_fetch) for file in files]
        each = min(min(len(text), most or len(text)) for text in texts)
        chosen = np.concatenate([text[np.arange(each) * len(text) // each] for text in texts], dtype=np.int64)
        if may_fetch:
            used = f"{len(chosen):,} of {sum(map(len, texts)):,}"
            say(f"read {layouts.listed(files)} as running text: {used} passages are used, equally many of each class")
        passages = np.pad(chosen, ((0, 0), (1, 1)), constant_values=ends)
        return torch.from_numpy(passages), torch.arange(len(texts)).repeat_interleave(each)

    def batch(self, part: str, indices: Tensor) -> Batch:
        return tuple(tensor[indices] for tensor in self.parts[part])


def cut(file: Path, source: TokenizerSource, size: int, by_lines: bool, verify: bool) -> np.ndarray:
    """Return the tokens of a running text as passages [N, size], without [CLS] and [SEP]."""
    text = Text((file,)) if by_lines else WholeText((file,))
    tokens = token_files.load(text, source, file.stem, verify).numbers
    if not by_lines:
        tokens = tokens[1:-1]  # each passage gets its own [CLS] and [SEP]
    if len(tokens) < size:
        raise DataError(f"{file}: {len(tokens)} tokens are not enough for a passage of {size}")
    return tokens[: len(tokens) // size * size].reshape(-1, size)


def class_files(data_dir: Path) -> tuple[Path, list[Path], list[Path]]:
    """Return the folder of the passages, its training texts and its held-out texts."""
    folder = data_dir / "passages" if (data_dir / "passages").is_dir() else data_dir
    names = "train", *layouts.NAMES["valid"], *splits.SPELLINGS["valid"]
    train, *valid = (sorted(folder.glob(f"{name}/[!.]*.txt")) for name in names)
    return folder, train, next(filter(None, valid), [])
