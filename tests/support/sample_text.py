"""A generated text for tests of the language tasks."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from benchmarks.nlp.language_task import LanguageTask
from benchmarks.nlp.loading.texts import Part, Text, WholeText
from benchmarks.nlp.loading.tokenizing import Encoder, TrainedTokenizer
from horovod_dpsgd.training.config.recipe import Recipe

WORDS = ["the", "whale", "and", "a", "ship", "sailing", "north", "again", "é", "<unk>"]
PARTS = {"train": 300, "valid": 60, "test": 40}
TOKENS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "ship", "whale"]  # a vocabulary for an encoder


def lines(part: str) -> list[str]:
    """The lines of a part. They have up to twelve words; some are empty."""
    numbers = np.random.default_rng(len(part))
    p = 1 / np.arange(1, len(WORDS) + 1)
    lengths = numbers.integers(0, 13, PARTS[part])
    return [" ".join(numbers.choice(WORDS, length, p=p / p.sum())) for length in lengths]


def write(folder: Path, pattern: str = "{}.txt", **names: str) -> Path:
    """Writes each part to a file, with spaces around each line as in WikiText."""
    folder.mkdir(parents=True, exist_ok=True)
    for part in PARTS:
        content = "".join(f" {line} \n" for line in lines(part))
        (folder / pattern.format(names.get(part, part))).write_text(content, encoding="utf-8")
    return folder


def recipe(task: str, data_dir: Path | None, **keys) -> Recipe:
    options = {"block_size": 16, "vocabulary": 300} | keys.pop("data_options", {})
    small = {"width": 8, "hidden": 8, "heads": 2, "layers": 1, "dropout": 0.0}
    training = {"model": "transformer", "model_options": small, "lr": 1, "max_steps": 1, "batch_size": 8}
    return Recipe(**{"task": task, "data_dir": data_dir, "data_options": options, **training, **keys})


def task(name: str, data_dir: Path | None, **data_options) -> LanguageTask:
    return LanguageTask(recipe(name, data_dir, data_options=data_options))


def encoder_of(text: Path) -> Encoder:
    return TrainedTokenizer(WholeText((text / "train.txt",)), 300).encoder()


def tokens_in(text: Path, part: str) -> np.ndarray:
    """The tokens that the trained tokenizer gives a part of the text as one string."""
    return np.array(encoder_of(text).tokenizer.encode((text / f"{part}.txt").read_text(encoding="utf-8")).ids)


def lines_in(text: Text) -> list[str]:
    return "".join(part.text + "\n" * part.ends for part in text.parts()).split("\n")[:-1]


def tokens_of(encoder: Encoder, lines: list[str]) -> np.ndarray:
    return encoder.encode_parts([Part(line) for line in lines])
