"""Tokenize texts once, and keep one copy of the tokens in memory for all learners of a node.

Each part of a corpus has a folder in the cache. It holds tokens.bin, which every learner maps into memory, and
manifest.json, which has their checksum once they are complete. Interrupted work is continued by the next process.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path

import numpy as np
from numpy.typing import ArrayLike

from benchmarks.common.cache import cache_folder, key_of, load_or_create
from benchmarks.nlp import unigram
from benchmarks.nlp.loading.texts import Part, Text
from benchmarks.nlp.loading.tokenizing import FILE, TOKEN, ChatEncoder, Encoder, TokenizerSource
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system.files import sha256, sync, write_whole
from horovod_dpsgd.terminal.progress import bar, say

FORMAT = 3  # of the cached files: increase it when the same text gives other tokens
TOKENS = "tokens.bin"
MANIFEST = "manifest.json"
CHARACTERS = 2**20  # in a batch for the tokenizer
SAVE_SECONDS = 5.0  # between two saves of the progress: the work that an interruption can cost


@dataclass(frozen=True)
class Tokens:
    """A tokenized text in the cache.

    Attributes:
        numbers: The tokens [N], mapped read-only.
        counts: How often each token of the vocabulary occurs.
        words: Number of words, separated by white space.
        lines: Number of lines.
        tokenizer: Its digest.
        tokenizer_file: A copy of it.
        checksum: The SHA-256 of the cached tokens, or "" if these are not a whole file of the cache.
    """

    numbers: np.ndarray
    counts: np.ndarray
    words: int
    lines: int
    tokenizer: str
    warnings: tuple[str, ...] = ()
    tokenizer_file: Path | None = None
    checksum: str = ""

    @property
    def vocabulary(self) -> int:
        return len(self.counts)

    @property
    def per_word(self) -> float:
        """Tokens per word. Line ends count as words, as is usual for WikiText."""
        return len(self.numbers) / (self.words + self.lines)

    def split(self, at: int) -> tuple[Tokens, Tokens]:
        """Return the tokens before `at` and the rest. Words and lines are divided in proportion."""
        pieces = np.array_split(self.numbers[at:], 1 + (len(self.numbers) - at) // unigram.AT_ONCE)
        counts = unigram.count(pieces, self.vocabulary)
        share = at / max(len(self.numbers), 1)
        words = int(share * self.words)
        lines = int(share * self.lines)
        return (
            Tokens(self.numbers[:at], self.counts - counts, words, lines, self.tokenizer),
            Tokens(self.numbers[at:], counts, self.words - words, self.lines - lines, self.tokenizer),
        )


def load(text: Text, tokenizing: TokenizerSource, name: str, verify: bool = True) -> Tokens:
    """Return the tokens of `text`, mapped from the cache. On a cache miss the text is tokenized first.

    If several processes call this at once, one of them tokenizes and the others wait. Raises DataError if the text is
    damaged or the cache cannot be written.

    Args:
        verify: Compare the checksum of the cached tokens, which reads all of them, and not only their number.
    """
    folder = cache_folder("tokens") / f"{name}-{key_of((FORMAT, text.state(), tokenizing.state()))}"
    return load_or_create(
        folder,
        lambda: _map(folder, verify),
        lambda: _make(folder, text, tokenizing.encoder(), name),
        "tokens to the cache",
    )


def _map(folder: Path, verify: bool) -> Tokens | None:
    """Map the cached tokens. Return None if they are missing or damaged."""
    try:
        manifest = json.loads((folder / MANIFEST).read_text())
        path = folder / TOKENS
        dtype = np.dtype(manifest["dtype"])
        checksum = manifest["sha256"]  # only complete tokens have one
        if path.stat().st_size != manifest["tokens"] * dtype.itemsize or (verify and sha256(path) != checksum):
            return None
        if not (folder / FILE).is_file():  # an export needs it
            return None
        numbers = np.memmap(path, dtype, mode="r") if manifest["tokens"] else np.empty(0, dtype)
        counts = np.array(manifest["counts"], np.int64)
        warnings = tuple(
            f"{warning} ({count:,} of {manifest['lines']:,} records, first in {place})"
            for warning, (count, place) in manifest.get("warnings", {}).items()
        )
        words = manifest["words"]
        lines = manifest["lines"]
        digest = manifest["tokenizer"]
        return Tokens(numbers, counts, words, lines, digest, warnings, folder / FILE, checksum)
    except OSError, ValueError, KeyError, TypeError:
        return None


@dataclass
class Progress:
    """The progress of tokenizing a text. Until the work is done, the manifest holds only this."""

    tokenizer: str
    dtype: str
    counts: ArrayLike
    tokens: int = 0
    words: int = 0
    lines: int = 0
    parts: int = 0  # as `Text.parts` yields them
    warnings: dict[str, tuple[int, str]] = field(default_factory=dict)  # how often each occurs, and where first


def _make(folder: Path, text: Text, encoder: Encoder, name: str) -> None:
    """Tokenize the text, and continue if an earlier attempt was interrupted."""
    path = folder / TOKENS
    before = text.state()
    done = _resumed(folder, encoder)
    say(f"tokenizing {name}, {text.size:,} {text.size_unit}s, once for all runs")
    todo = text.parts()
    earlier = sum(map(text.size_of, islice(todo, done.parts)))
    with bar(f"tokenizing {name}", text.size, text.size_unit, earlier) as shown, path.open("ab") as file:
        file.truncate(done.tokens * np.dtype(done.dtype).itemsize)
        saved = time.monotonic()
        for parts in _batches(todo):
            numbers = encoder.encode_parts(parts)
            file.write(numbers.astype(done.dtype).tobytes())
            done.counts = np.add(done.counts, np.bincount(numbers & TOKEN, minlength=encoder.vocabulary))
            done.tokens += len(numbers)
            done.words += sum(len(part.text.split()) for part in parts)
            done.lines += sum(part.lines for part in parts)
            done.parts += len(parts)
            for part in parts:
                for warning in part.warnings:
                    count, place = done.warnings.get(warning, (0, part.place))
                    done.warnings[warning] = count + 1, place
            shown.update(sum(map(text.size_of, parts)))
            if time.monotonic() - saved > SAVE_SECONDS:
                file.flush()
                os.fsync(file.fileno())
                write_whole(folder / MANIFEST, json.dumps(vars(done), default=np.ndarray.tolist))
                saved = time.monotonic()
    sync(path)
    if text.state() != before:
        raise DataError(f"{text.paths[0]} was changed while it was tokenized")
    with bar(f"computing checksums of {name}", unit=""):
        inputs = [{"path": str(p.resolve()), "bytes": p.stat().st_size, "sha256": sha256(p)} for p in text.paths]
        manifest = {"format": FORMAT, "sha256": sha256(path), "inputs": inputs, **vars(done)}
    write_whole(folder / FILE, encoder.serialized)
    write_whole(folder / MANIFEST, json.dumps(manifest, default=np.ndarray.tolist))


def _resumed(folder: Path, encoder: Encoder) -> Progress:
    """Return the progress of an unfinished attempt, if it used the same tokenizer and its tokens are all on disk."""
    with suppress(OSError, ValueError, TypeError):
        done = Progress(**json.loads((folder / MANIFEST).read_text()))
        size = (folder / TOKENS).stat().st_size
        if done.tokenizer == encoder.digest and size >= done.tokens * np.dtype(done.dtype).itemsize:
            return done
    for name in (MANIFEST, TOKENS):  # they are not overwritten, because another run may have mapped the tokens
        (folder / name).unlink(missing_ok=True)
    is_wide = encoder.vocabulary > 2**16 or isinstance(encoder, ChatEncoder)
    return Progress(encoder.digest, "uint32" if is_wide else "uint16", [0] * encoder.vocabulary)


def _batches(parts: Iterable[Part]) -> Iterator[list[Part]]:
    batch = []
    characters = 0
    for part in parts:
        batch.append(part)
        characters += 1 + len(part.text)
        if characters >= CHARACTERS:
            yield batch
            batch = []
            characters = 0
    if batch:
        yield batch
