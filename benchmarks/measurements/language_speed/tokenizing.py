"""Compare the tokenizing of a training set, from its file to our cache, with bare calls of a tokenizer."""

import dataclasses
import time
import uuid
from collections.abc import Callable
from functools import cached_property, partial
from pathlib import Path

import transformers

from benchmarks.measurements.language_speed.comparison import CHAT_MODEL, Comparison, Measured, conversations
from benchmarks.nlp.loading import dialogues, token_files
from benchmarks.nlp.loading.texts import Text, WholeText
from benchmarks.nlp.loading.tokenizing import Encoder, ExistingTokenizer

TEXT_MODEL = "distilbert/distilgpt2"
CHARACTERS = 1_000_000


class Preloaded(ExistingTokenizer):
    """Loads its tokenizer only once, so that this need not be timed. Its tokens are never found in the cache."""

    @cached_property
    def loaded(self) -> Encoder:
        return super().encoder()

    def encoder(self) -> Encoder:
        return self.loaded

    def state(self) -> object:
        return uuid.uuid4()


def text(path: Path, scratch: Path) -> Comparison:
    beginning = path.read_text()[:CHARACTERS]
    file = scratch / "text.txt"
    file.write_text(beginning)
    source = Preloaded(TEXT_MODEL, may_fetch=True)
    source.encoder()
    plain = transformers.AutoTokenizer.from_pretrained(TEXT_MODEL).backend_tokenizer
    lines = beginning.splitlines(keepends=True)

    def ours() -> int:
        return len(token_files.load(WholeText((file,)), source, "text").numbers)

    def encode_batch() -> int:
        return sum(len(encoding.ids) for encoding in plain.encode_batch(lines))

    contenders = {"ours": ours, "`encode_batch` on the lines": encode_batch}
    return Comparison("tokenizing text", "tokens", {name: partial(_timed, work) for name, work in contenders.items()})


def chats(path: Path) -> Comparison:
    source = Preloaded(CHAT_MODEL, may_fetch=True, marks_answers=True)
    source.encoder()
    records = dialogues.select(Text((path,)), None, source)
    plain = transformers.AutoTokenizer.from_pretrained(CHAT_MODEL)
    messages = conversations(path)

    def ours() -> int:
        return token_files.load(dataclasses.replace(records), source, "chats").lines  # a copy has counted nothing yet

    def as_trl() -> int:
        """TRL tokenizes the prompt and then the whole chat, to find where the answer begins."""
        for chat in messages:
            plain.apply_chat_template(chat[:-1], add_generation_prompt=True)
            plain.apply_chat_template(chat)
        return len(messages)

    contenders = {"ours": ours, "two calls of `apply_chat_template`, as in TRL": as_trl}
    return Comparison("tokenizing chats", "chats", {name: partial(_timed, work) for name, work in contenders.items()})


def _timed(work: Callable[[], int]) -> Measured:
    start = time.process_time()
    count = work()
    return Measured(count, time.process_time() - start)
