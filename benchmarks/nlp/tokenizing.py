"""Tokenize lines of text by the `tokenizers` library, with an existing tokenizer or one trained on the text.

The library is imported only when there is text to tokenize. Learners that find the tokens in the cache do not need it.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from benchmarks.cache import cache_folder, fingerprint, key_of, locked
from benchmarks.nlp.models import hugging_face
from benchmarks.nlp.texts import Part, Text
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system import text_files
from horovod_dpsgd.system.files import write_whole
from horovod_dpsgd.terminal.installed import require
from horovod_dpsgd.terminal.progress import bar, say

if TYPE_CHECKING:
    import tokenizers

FORMAT = 2  # increase it when training on the same text gives another tokenizer
FILE = "tokenizer.json"
UNKNOWN = "<unk>"  # stands for rare words in WikiText
NEWLINE = "Ċ"  # "\n" in byte-level tokenizers
LINE_ENDS = ("[SEP]", "</s>", "<|endoftext|>")  # used as line ends with tokenizers that drop or do not know "\n"
UNKNOWN_LETTER = "\ue000"  # a private-use code point, which no vocabulary has
FIRST, ANSWER = 2**31, 2**30  # bits that mark the first token of a conversation, and the tokens of its answers
TOKEN = ANSWER - 1  # the bits of the token itself


class Encoder:
    """Encodes lines by a tokenizer of the `tokenizers` library. Each line ends with a token for "\\n" or a substitute.

    vocabulary: tokens are numbered below it (some tokenizers leave numbers unused); digest: the SHA-256 of the
    tokenizer.
    """

    def __init__(self, tokenizer: tokenizers.Tokenizer) -> None:
        tokenizer.no_padding()
        tokenizer.no_truncation()
        self.tokenizer = tokenizer
        self.vocabulary = 1 + max(tokenizer.get_vocab().values(), default=-1)
        self.digest = hashlib.sha256(tokenizer.to_str().encode()).hexdigest()
        unknown = getattr(tokenizer.model, "unk_token", None)
        self._unknown = unknown if unknown and tokenizer.token_to_id(UNKNOWN) is None else UNKNOWN
        self._end = self._line_end()
        # Some tokenizers put a space before every text, even if it begins with one
        self._adds_space = self._ids("a b") != self._ids("a") + self._ids(" b")

    def encode_parts(self, parts: Sequence[Part]) -> np.ndarray:
        """Return the concatenated tokens of lines of which long ones are cut. The cuts do not change the tokens."""
        texts = [part.text if part.begins or not self._adds_space else part.text.removeprefix(" ") for part in parts]
        texts = [text.replace(UNKNOWN, self._unknown) for text in texts]
        numbers: list[int] = []
        encodings = self.tokenizer.encode_batch_fast(texts, add_special_tokens=False)
        for part, encoding in zip(parts, encodings, strict=True):
            numbers += encoding.ids
            if part.ends:
                numbers += self._end
        return np.array(numbers, np.int64)

    def _ids(self, text: str) -> list[int]:
        return list(self.tokenizer.encode(text, add_special_tokens=False).ids)

    def _line_end(self) -> list[int]:
        if (newline := self.tokenizer.token_to_id(NEWLINE)) is not None:
            return [newline]
        line = self._ids("a")  # with the space that some tokenizers add: it is not part of the line end
        ids, of_unknown = (self._ids(text)[len(line) :] for text in ("a\n", f"a{UNKNOWN_LETTER}"))
        if ids and ids != of_unknown:
            return ids
        for name in LINE_ENDS:
            if (number := self.tokenizer.token_to_id(name)) is not None:
                return [number]
        if ids:
            return ids
        raise DataError(f"the tokenizer has no token for the end of a line: neither a newline nor {LINE_ENDS}")


class ChatEncoder(Encoder):
    """Encodes conversations, and sets the bits `FIRST` and `ANSWER` in their tokens."""

    def encode_parts(self, parts: Sequence[Part]) -> np.ndarray:
        encodings = self.tokenizer.encode_batch([part.text for part in parts], add_special_tokens=False)
        conversations = [np.array(encoding.ids, np.int64) for encoding in encodings]
        for part, encoding, numbers in zip(parts, encodings, conversations, strict=True):
            starts, ends = np.reshape(encoding.offsets, (-1, 2)).T
            for start, end in part.answers:
                numbers[(ends > start) & (starts < end)] |= ANSWER
            numbers[:1] = numbers[:1] & TOKEN | FIRST  # the first token cannot be predicted
        return np.concatenate(conversations)


@dataclass(frozen=True)
class TrainedTokenizer:
    """Byte-level BPE with `vocabulary` tokens, trained on `text` once and then kept in the cache."""

    text: Text
    vocabulary: int
    description = "byte-level BPE trained on it"

    def state(self) -> object:
        return "bpe", FORMAT, self.vocabulary, self.text.state()

    def encoder(self) -> Encoder:
        folder = cache_folder("tokenizers") / f"bpe-{self.vocabulary}-{key_of(self.state())}"
        with locked(folder):
            try:
                return Encoder(_read(folder / FILE))
            except DataError:  # missing or damaged
                return Encoder(self._train(_library(), folder / FILE))

    def _train(self, library: Any, path: Path) -> tokenizers.Tokenizer:
        tokenizer = library.Tokenizer(library.models.BPE())
        tokenizer.pre_tokenizer = library.pre_tokenizers.ByteLevel(add_prefix_space=True)  # a line begins with a word
        tokenizer.decoder = library.decoders.ByteLevel()
        trainer = library.trainers.BpeTrainer(
            vocab_size=self.vocabulary,
            special_tokens=[library.AddedToken(UNKNOWN, lstrip=True, special=True)],  # lstrip: with the space before it
            initial_alphabet=library.pre_tokenizers.ByteLevel.alphabet(),
            show_progress=False,
        )
        say(f"training a tokenizer on {self.text.characters:,} characters, once for all runs")
        with ExitStack() as after_reading:  # on a large text, merging takes as long as reading
            tokenizer.train_from_iterator(self._read(after_reading), trainer)
        write_whole(path, tokenizer.to_str())
        return tokenizer

    def _read(self, after: ExitStack) -> Iterator[str]:
        with bar("training a tokenizer", self.text.characters, "character") as progress:
            for part in self.text.parts():
                yield part.text
                progress.update(part.characters)
        after.enter_context(bar("choosing the tokenizer's words", unit=""))


@dataclass(frozen=True)
class ExistingTokenizer:
    """An existing tokenizer. place: a tokenizer.json, a folder that holds one or any tokenizer that transformers reads,
    or a name on the hub; may_fetch: whether this learner may download it; marks_answers: see `ChatEncoder`."""

    place: str
    may_fetch: bool
    marks_answers: bool = False

    @property
    def description(self) -> str:
        return f"the tokenizer {Path(self.place).name}"

    def state(self) -> object:
        path = Path(self.place)
        files = sorted(path.glob("*")) if path.is_dir() else [path] if path.is_file() else []
        return "given", FORMAT, fingerprint(files) or self.place

    def encoder(self) -> Encoder:
        if self.marks_answers:
            return ChatEncoder(for_transformers(ExistingTokenizer(self.place, self.may_fetch)).backend_tokenizer)
        path = Path(self.place)
        file = path / FILE if path.is_dir() else path
        if file.is_file():
            return Encoder(_read(file))
        return Encoder(hugging_face.tokenizer_of(self.place, self.may_fetch).backend_tokenizer)  # such as vocab.txt


# The choice of a tokenizer, before it is loaded or trained. `description` is for results, and the repr of `state()`
# is hashed for the cache. `encoder()` raises DataError if a file is missing or damaged.
TokenizerSource = TrainedTokenizer | ExistingTokenizer


def for_transformers(tokenizing: TokenizerSource) -> Any:
    """Return the tokenizer as transformers has it: with its special tokens and chat template, if it came with them."""
    if isinstance(tokenizing, ExistingTokenizer):
        path = Path(tokenizing.place)
        if not path.exists() or any(path.glob("*config.json")):
            return hugging_face.tokenizer_of(tokenizing.place, tokenizing.may_fetch)
    library = require("transformers", "exporting a tokenizer or reading conversations")
    return library.PreTrainedTokenizerFast(tokenizer_object=tokenizing.encoder().tokenizer)


def _read(path: Path) -> tokenizers.Tokenizer:
    """Read a tokenizer.json. Raises DataError if it is missing or damaged."""
    content, library = text_files.read(path), _library()
    try:
        return library.Tokenizer.from_str(content)
    except Exception as error:  # the library raises plain Exception
        raise DataError(f"{path} is damaged or not a tokenizer of the tokenizers library ({error})") from error


def _library() -> Any:
    return require("tokenizers", "tokenizing text", "pip install 'tokenizers>=0.20,<1'")
