"""Cut several texts into passages, so that a pretrained encoder learns from which text a passage is.

--data-dir DIR holds train/CLASS.txt and valid/CLASS.txt for each class, directly or in a folder passages.
"""

import hashlib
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
from benchmarks.nlp.models import hugging_face, vocabulary
from horovod_dpsgd.errors import DataError, RecipeError
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training import Batch
from horovod_dpsgd.training.recorded_task import ChecksummedTask


class PassageTask(EncoderTask, ChecksummedTask):
    """Classify passages of `block_size` tokens.

    Each class has as many passages as the shortest text, evenly spread over its own. So guessing has the loss ln K.
    """

    def read(self, data_dir: Path, may_fetch: bool) -> None:
        folder, train_files, heldout_files = class_files(data_dir)
        train_names = _file_names(train_files)
        heldout_names = _file_names(heldout_files)
        if len(train_files) < 2 or train_names != heldout_names:
            raise DataError(
                f"{folder} must hold train/CLASS.txt and valid/CLASS.txt for the same two or more classes: "
                f"train has {train_names}; valid has {heldout_names}"
            )
        self.class_names = tuple(file.stem for file in train_files)
        self.tokenizer = hugging_face.encoder_tokenizer(self.encoder, "block_size", self.options.block_size, may_fetch)
        longest = self.tokenizer.model_max_length
        if longest < self.options.block_size:
            raise RecipeError(f"model {self.recipe.model} takes {longest} tokens: lower data_options.block_size")

        train = self._passages(train_files, None, may_fetch)
        heldout = self._passages(heldout_files, self.options.heldout_blocks, may_fetch)
        self.parts = {"train": train, "heldout": heldout}
        self.samples = len(train[0])
        self.heldout_samples = len(heldout[0])
        self.tokens_per_sample = self.options.block_size
        limit = self.options.interim_samples
        self.interim_samples = interim.size(self.recipe, limit, self.heldout_samples, "passages", self.say)
        chosen = interim.evenly_spread(limit, self.heldout_samples)
        self.parts["interim"] = self.batch("heldout", torch.from_numpy(chosen))
        self.data = (
            f"{self.samples:,} passages of {self.options.block_size} tokens in {len(train_files)} classes; "
            f"held out: {self.heldout_samples:,}"
        )

    def checksum_of_contents(self) -> str:
        checksum = hashlib.sha256()
        for part in ("train", "heldout"):
            tokens = self.parts[part][0]
            checksum.update(tokens.contiguous().numpy().data)
        return checksum.hexdigest()

    def _passages(self, files: list[Path], limit: int | None, may_fetch: bool) -> Batch:
        """Return equally many passages of each file, at most `limit`: their tokens [N, block_size] and labels [N]."""
        special_tokens = (self.tokenizer.cls_token_id, self.tokenizer.sep_token_id)
        size = self.options.block_size - len(special_tokens)
        source = ExistingTokenizer(self.encoder, may_fetch, by_lines=self.by_lines)
        texts = [cut(file, source, size, self.by_lines, may_fetch) for file in files]

        per_class = min(len(text) for text in texts)
        if limit:
            per_class = min(per_class, limit)
        chosen = np.concatenate([text[interim.evenly_spread(per_class, len(text))] for text in texts], dtype=np.int64)
        if may_fetch:
            used = f"{len(chosen):,} of {sum(map(len, texts)):,}"
            say(f"read {layouts.listed(files)} as running text: {used} passages are used, equally many of each class")

        passages = np.pad(chosen, ((0, 0), (1, 1)), constant_values=special_tokens)  # [CLS] before, [SEP] after
        vocabulary.check_tokens([passages.max()], self.tokenizer, self.known_tokens())
        labels = torch.arange(len(texts)).repeat_interleave(per_class)
        return torch.from_numpy(passages), labels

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
    passages = len(tokens) // size
    return tokens[: passages * size].reshape(passages, size)


def class_files(data_dir: Path) -> tuple[Path, list[Path], list[Path]]:
    """Return the folder of the passages, its training texts and its held-out texts."""
    folder = data_dir
    if (data_dir / "passages").is_dir():
        folder = data_dir / "passages"
    train = _text_files(folder, "train")
    for name in (*layouts.NAMES["valid"], *splits.SPELLINGS["valid"]):
        heldout = _text_files(folder, name)
        if heldout:
            return folder, train, heldout
    return folder, train, []


def _text_files(folder: Path, split: str) -> list[Path]:
    return sorted(folder.glob(f"{split}/[!.]*.txt"))


def _file_names(files: list[Path]) -> str:
    return ", ".join(file.name for file in files) or "none"
