"""Tokenize text by the `tokenizers` library, with an existing tokenizer or one trained on the text.

The library is imported only when there is text to tokenize. Learners that find the tokens in the cache do not need it.

BERT's tokenizer drops line breaks. For a model that is trained from scratch, such a tokenizer is changed to read them
as `[SEP]`, and WikiText's `<unk>` as `[UNK]`, as in the paper's tutorial. The export has the changed tokenizer.
"""

from __future__ import annotations

import hashlib
import math
import os
import re
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cached_property
from itertools import chain, islice, pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from benchmarks.common.cache import cache_folder, fingerprint, key_of, locked
from benchmarks.nlp.loading.texts import Part, Text
from benchmarks.nlp.models import hugging_face
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system import cgroups, text_files
from horovod_dpsgd.system.files import sha256, write_whole
from horovod_dpsgd.terminal.installed import require
from horovod_dpsgd.terminal.progress import bar, say

if TYPE_CHECKING:
    import tokenizers

FORMAT = 2  # increase it when training on the same text gives another tokenizer
FILE = "tokenizer.json"
UNKNOWN = "<unk>"  # stands for rare words in WikiText
END_OF_TEXT = "<|endoftext|>"
NEWLINE = "Ċ"  # "\n" in byte-level tokenizers
LINE_ENDS = ("[SEP]", "</s>", END_OF_TEXT)  # used as line ends with tokenizers that drop or do not know "\n"
UNKNOWN_LETTER = "\ue000"  # a private-use code point, which no vocabulary has
PIECE = 2**11  # characters, roughly, that the tokenizer gets at once
MARGIN = 32  # characters of a stretch that are tokenized with its context, to find where its tokens begin
# Two whole words on each side. Parts of words would fill the tokenizer's cache of words, which never forgets any
BETWEEN_WORDS = re.compile(r"(?P<left>(?: \w{1,20}){2})(?P<right>(?: \w{1,20}){2})(?= )")
UNUSED_TOKEN = 2**32 - 1
FIRST = 2**31  # the bit that marks the first token of a conversation
ANSWER = 2**30  # the bit that marks the tokens of its answers
TOKEN = ANSWER - 1  # the bits of the token itself


class Encoder:
    """Encodes the parts of a text by a tokenizer of the `tokenizers` library.

    Attributes:
        vocabulary: Tokens are numbered below it (some tokenizers leave numbers unused).
        serialized: The tokenizer as the content of a tokenizer.json.
        digest: The SHA-256 of that.
    """

    def __init__(self, tokenizer: tokenizers.Tokenizer) -> None:
        tokenizer.no_padding()
        tokenizer.no_truncation()
        self.tokenizer = tokenizer
        self.vocabulary = 1 + max(tokenizer.get_vocab().values(), default=-1)
        self.serialized = tokenizer.to_str()
        self.digest = hashlib.sha256(self.serialized.encode()).hexdigest()
        unknown = getattr(tokenizer.model, "unk_token", None)
        self._unknown = unknown if unknown and tokenizer.token_to_id(UNKNOWN) is None else UNKNOWN
        # Some tokenizers put a space before every text, even if it begins with one
        self._adds_space = self._ids("a b") != self._ids("a") + self._ids(" b")

    def encode_parts(self, parts: Sequence[Part]) -> np.ndarray:
        """Return the concatenated tokens of consecutive parts of a text."""
        if not (parts and parts[0].context):
            return self._encode_separately(parts)
        threads = _threads()  # each gets one stretch at a time: holding the encodings of many slows it down
        batches = (parts[start : start + threads] for start in range(0, len(parts), threads))
        return np.concatenate([self._encode_stretches(batch) for batch in batches])

    def _encode_stretches(self, parts: Sequence[Part]) -> np.ndarray:
        """Return the tokens that these stretches have in the whole text.

        Each stretch is tokenized with its context, and keeps the tokens that start in it. So a token may span a cut,
        and what a tokenizer adds to every text, such as a space or <s>, is kept only at the ends of the whole text.
        """
        contexts = [part.context or ("", "") for part in parts]
        texts = [before + part.text + after for part, (before, after) in zip(parts, contexts, strict=True)]
        numbers: list[int] = []
        for text, (before, after), ids in zip(texts, contexts, self._encode_in_pieces(texts), strict=True):
            first = self._count_leading(text, ids, len(before))
            end = len(ids) - self._count_trailing(text, ids, len(after))
            numbers += ids[first:end]
        return np.array(numbers, np.int64)

    def _encode_in_pieces(self, texts: Sequence[str]) -> Iterator[list[int]]:
        """Yield the `ids` that `encode_batch` gives these texts."""
        pieces = [self._pieces(text) for text in texts]
        encodings = iter(self.tokenizer.encode_batch(list(chain(*pieces)), add_special_tokens=False))
        prefix, suffix = self._affixes
        for own_pieces in pieces:
            ids = list(prefix)
            for encoding in islice(encodings, len(own_pieces)):
                ids += encoding.ids
            yield ids + suffix

    @cached_property
    def _affixes(self) -> tuple[list[int], list[int]]:
        """The tokens that the tokenizer puts before and after every text, such as <s> and </s>."""
        placeholder = self.tokenizer.encode("", add_special_tokens=False)
        placeholder.pad(1, pad_id=UNUSED_TOKEN)
        ids = self.tokenizer.post_process(placeholder).ids
        at = ids.index(UNUSED_TOKEN)
        return ids[:at], ids[at + 1 :]

    def _pieces(self, text: str) -> list[str]:
        """Cut a text between words where that leaves its tokens as they are. Short pieces are tokenized faster."""
        cuts = [0]
        for start in range(PIECE, len(text), PIECE):
            gap = BETWEEN_WORDS.search(text, start, start + PIECE)
            if gap and self._splits_between(gap["left"], gap["right"]):
                cuts.append(gap.start("right"))
        return [text[start:end] for start, end in pairwise([*cuts, len(text)])]

    def _splits_between(self, left: str, right: str) -> bool:
        return self._ids(left + right) == self._ids(left) + self._ids(right)

    def _count_leading(self, text: str, ids: list[int], characters: int) -> int:
        """Return how many of a text's tokens `ids` start in so many first characters.

        Offsets make tokenizing a long text much slower. So they are taken from its edge, if that has the same tokens.
        """
        edge = self.tokenizer.encode(text[: characters + MARGIN])
        count = _tokens_started(edge, characters)
        if edge.ids[: count + 1] == ids[: count + 1]:
            return count
        return _tokens_started(self.tokenizer.encode(text), characters)

    def _count_trailing(self, text: str, ids: list[int], characters: int) -> int:
        """Like `_count_leading`, for the last characters."""
        if not characters:
            return 0
        edge_text = text[-characters - MARGIN :]
        edge = self.tokenizer.encode(edge_text)
        count = len(edge) - _tokens_started(edge, len(edge_text) - characters)
        if edge.ids[-count - 1 :] == ids[-count - 1 :]:
            return count
        return len(ids) - _tokens_started(self.tokenizer.encode(text), len(text) - characters)

    def _encode_separately(self, parts: Sequence[Part]) -> np.ndarray:
        """Tokenize each record or line by itself, and append the token for "\\n" or a substitute."""
        texts = [part.text if part.begins or not self._adds_space else part.text.removeprefix(" ") for part in parts]
        texts = [text.replace(UNKNOWN, self._unknown) for text in texts]
        numbers: list[int] = []
        encodings = self.tokenizer.encode_batch_fast(texts, add_special_tokens=False)
        for part, encoding in zip(parts, encodings, strict=True):
            numbers += encoding.ids
            if part.ends:
                numbers += self.line_end
        return np.array(numbers, np.int64)

    def _ids(self, text: str) -> list[int]:
        return list(self.tokenizer.encode(text, add_special_tokens=False).ids)

    @cached_property
    def line_end(self) -> list[int]:
        newline = self.tokenizer.token_to_id(NEWLINE)
        if newline is not None:
            return [newline]
        line = self._ids("a")  # with the space that some tokenizers add: it is not part of the line end
        ids, of_unknown = (self._ids(text)[len(line) :] for text in ("a\n", f"a{UNKNOWN_LETTER}"))
        if ids and ids != of_unknown:
            return ids
        for name in LINE_ENDS:
            number = self.tokenizer.token_to_id(name)
            if number is not None:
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
            for start, end in part.answers:
                numbers[_tokens_ended(encoding, start) : _tokens_started(encoding, end)] |= ANSWER
            numbers[:1] = numbers[:1] & TOKEN | FIRST  # the first token cannot be predicted
        return np.concatenate(conversations)


def _tokens_started(encoding: tokenizers.Encoding, position: int) -> int:
    """Return the number of tokens that start before this position in the text."""
    return bisect_left(range(len(encoding)), position, key=lambda index: _span(encoding, index)[0])


def _tokens_ended(encoding: tokenizers.Encoding, position: int) -> int:
    """Return the number of tokens that end at or before this position in the text."""
    return bisect_right(range(len(encoding)), position, key=lambda index: _span(encoding, index)[1])


def _span(encoding: tokenizers.Encoding, index: int) -> tuple[int, int]:
    """Return a token's range of characters. One that the tokenizer has added, such as </s>, shares its predecessor's.

    Unlike `encoding.offsets`, this makes no tuple for every token.
    """
    for earlier in range(index, -1, -1):
        span = encoding.token_to_chars(earlier)
        if span is not None:
            return span
    return 0, 0


@dataclass(frozen=True)
class TrainedTokenizer:
    """Byte-level BPE with `vocabulary` tokens, trained on `text` once and then kept in the cache.

    Attributes:
        model_type: That of a model of transformers, which may prescribe how words are split.
        by_lines: See `TokenizerSource`.
    """

    text: Text
    vocabulary: int
    model_type: str | None = None
    by_lines: bool = False
    description = "byte-level BPE trained on it"

    def state(self) -> object:
        state = "bpe", FORMAT, self.vocabulary, self.text.state()
        return state if self.by_lines else (*state, self.model_type)

    def encoder(self) -> Encoder:
        folder = cache_folder("tokenizers") / f"bpe-{self.vocabulary}-{key_of(self.state())}"
        with locked(folder):
            try:
                return Encoder(read_tokenizer(folder / FILE))
            except DataError:  # missing or damaged
                return Encoder(self._train(_library(), folder / FILE))

    def _train(self, library: Any, path: Path) -> tokenizers.Tokenizer:
        tokenizer = library.Tokenizer(library.models.BPE())
        tokenizer.pre_tokenizer = library.pre_tokenizers.ByteLevel(add_prefix_space=self.by_lines)
        tokenizer.decoder = library.decoders.ByteLevel()
        if self.model_type and not self.by_lines:
            # For some models, such as Qwen2, AutoTokenizer keeps only the vocabulary and applies its own rules
            rules = hugging_face.reloaded_tokenizer(_wrapped(tokenizer), self.model_type).backend_tokenizer
            tokenizer.normalizer = rules.normalizer
            tokenizer.pre_tokenizer = rules.pre_tokenizer
        unknown = library.AddedToken(UNKNOWN, lstrip=self.by_lines, special=True)  # lstrip: with the space before it
        trainer = library.trainers.BpeTrainer(
            vocab_size=self.vocabulary,
            special_tokens=[unknown] if self.by_lines else [unknown, END_OF_TEXT],
            initial_alphabet=library.pre_tokenizers.ByteLevel.alphabet(),
            show_progress=False,
        )
        say(f"training a tokenizer on {self.text.size:,} {self.text.size_unit}s, once for all runs")
        with ExitStack() as after_reading:  # on a large text, merging takes as long as reading
            tokenizer.train_from_iterator(self._read(after_reading), trainer)
        write_whole(path, tokenizer.to_str())
        return tokenizer

    def _read(self, after: ExitStack) -> Iterator[str]:
        with bar("training a tokenizer", self.text.size, self.text.size_unit) as progress:
            for part in self.text.parts():
                yield part.text
                progress.update(self.text.size_of(part))
        after.enter_context(bar("choosing the tokenizer's words", unit=""))


@dataclass(frozen=True)
class ExistingTokenizer:
    """An existing tokenizer.

    Attributes:
        place: A tokenizer.json, a folder that holds one or any tokenizer that transformers reads, or a name on the hub.
        may_fetch: Whether this learner may download it.
        marks_answers: See `ChatEncoder`.
        adds_line_ends: Whether `_add_line_ends` may change it, which suits only new weights.
        by_lines: See `TokenizerSource`.
    """

    place: str
    may_fetch: bool
    marks_answers: bool = False
    adds_line_ends: bool = False
    by_lines: bool = False

    @property
    def is_of_transformers(self) -> bool:
        """Whether it comes with settings for transformers, which may override those in tokenizer.json."""
        return not os.path.exists(self.place) or any(Path(self.place).glob("*config.json"))

    @property
    def description(self) -> str:
        return f"the tokenizer {Path(self.place).name}"

    def state(self) -> object:
        path = Path(self.place)
        if os.path.isdir(path):
            files = sorted(path.glob("*"))
        elif os.path.isfile(path):
            files = [path]
        else:
            files = []
        state = "given", FORMAT, fingerprint(files) or self.place
        return state if self.by_lines or self.marks_answers else (*state, self.adds_line_ends)

    def encoder(self) -> Encoder:
        path = Path(self.place)
        file = path / FILE if os.path.isdir(path) else path
        ignores_settings = self.by_lines and not self.marks_answers
        if os.path.isfile(file) and (ignores_settings or not self.is_of_transformers):
            tokenizer = read_tokenizer(file)
        else:
            tokenizer = hugging_face.tokenizer_of(self.place, self.may_fetch).backend_tokenizer
        if self.adds_line_ends:
            _add_line_ends(tokenizer)
        return ChatEncoder(tokenizer) if self.marks_answers else Encoder(tokenizer)


@dataclass(frozen=True)
class SavedTokenizer:
    """The tokenizer that a run has saved in `folder`, exactly as it was used.

    Attributes:
        marks_answers: See `ChatEncoder`.
    """

    folder: Path
    marks_answers: bool = False
    description = "the run's tokenizer"

    def state(self) -> object:
        return "saved", sha256(self.folder / FILE)

    def encoder(self) -> Encoder:
        return (ChatEncoder if self.marks_answers else Encoder)(read_tokenizer(self.folder / FILE))

    def differs_from(self, other: tokenizers.Tokenizer) -> bool:
        """Return whether `other` numbers its tokens differently. Warn if the run is too old to tell."""
        if not (self.folder / FILE).exists():
            say(f"warning: {self.folder.parent} has not saved a tokenizer, so it is assumed to be the same")
            return False
        return read_tokenizer(self.folder / FILE).get_vocab() != other.get_vocab()


# The choice of a tokenizer, before it is loaded or trained. `description` is for results, and the repr of `state()`
# is hashed for the cache. `encoder()` raises DataError if a file is missing or damaged. `by_lines` selects the
# tokenizer and the cache of a run that tokenizes each line separately.
TokenizerSource = TrainedTokenizer | ExistingTokenizer | SavedTokenizer


def for_transformers(tokenizing: TokenizerSource) -> Any:
    """Return the tokenizer as transformers has it: with its special tokens and chat template, if it came with them."""
    if isinstance(tokenizing, SavedTokenizer):
        return hugging_face.saved_tokenizer(tokenizing.folder)
    if not (isinstance(tokenizing, ExistingTokenizer) and tokenizing.is_of_transformers):
        return _wrapped(tokenizing.encoder().tokenizer)
    loaded = hugging_face.tokenizer_of(tokenizing.place, tokenizing.may_fetch)
    if tokenizing.adds_line_ends and _add_line_ends(loaded.backend_tokenizer):  # its own class would undo that
        return _wrapped(loaded.backend_tokenizer, chat_template=loaded.chat_template, **loaded.special_tokens_map)
    return loaded


def _wrapped(tokenizer: tokenizers.Tokenizer, **settings: Any) -> Any:
    library = require("transformers", "exporting a tokenizer or reading conversations")
    inputs = ["input_ids", "attention_mask"]  # transformers 4 would add token_type_ids, which `generate` refuses
    return library.PreTrainedTokenizerFast(tokenizer_object=tokenizer, model_input_names=inputs, **settings)


def _add_line_ends(tokenizer: tokenizers.Tokenizer) -> bool:
    """Make a tokenizer that loses line ends, as BERT's does, read them as one of `LINE_ENDS`. Return whether it did.

    It then also reads WikiText's <unk> as its own unknown token. Both follow the paper's tutorial.
    """
    joined, *without_line_end = (tokenizer.encode(f"a{between}a").ids for between in ("\n", " ", UNKNOWN_LETTER))
    line_end = next((name for name in LINE_ENDS if tokenizer.token_to_id(name) is not None), None)
    if joined not in without_line_end or line_end is None:
        return False
    library = _library()
    substitutes = {"\n": line_end}
    unknown = getattr(tokenizer.model, "unk_token", None)
    if unknown and tokenizer.token_to_id(UNKNOWN) is None:
        substitutes[UNKNOWN] = unknown
    steps = [library.normalizers.Replace(*pair) for pair in substitutes.items()]
    if tokenizer.normalizer is not None:
        steps.append(tokenizer.normalizer)
    tokenizer.normalizer = library.normalizers.Sequence(steps)
    tokenizer.add_special_tokens([library.AddedToken(name, normalized=True) for name in substitutes.values()])
    tokenizer.post_processor = None  # it would end every prompt with a line end
    return True


def read_tokenizer(path: Path) -> tokenizers.Tokenizer:
    """Read a tokenizer.json. Raises DataError if it is missing or damaged."""
    content = text_files.read(path)
    library = _library()
    try:
        return library.Tokenizer.from_str(content)
    except Exception as error:  # the library raises plain Exception
        raise DataError(f"{path} is damaged or not a tokenizer of the tokenizers library ({error})") from error


def _threads() -> int:
    """Return the number of threads on which the library encodes a batch."""
    given = os.environ.get("RAYON_NUM_THREADS", "")
    if given.isdecimal() and int(given):
        return int(given)
    return math.ceil(cgroups.cpus())


def _library() -> Any:
    return require("tokenizers", "tokenizing text", "pip install 'tokenizers>=0.20,<1'")
