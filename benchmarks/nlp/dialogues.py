"""Turn conversations, and prompts with answers, into the text that a language model is trained on."""

import json
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

from benchmarks.nlp import tables
from benchmarks.nlp.texts import Part, Text
from benchmarks.nlp.tokenizing import ExistingTokenizer, for_transformers
from horovod_dpsgd.errors import DataError

SYSTEM, TOOLS, INPUT = map(tables.OptionalColumn, ("system", "tools", "input"))
CHATS = (("messages",), ("conversations",))
PAIRS = (("instruction", INPUT, "output"), ("prompt", "completion"))
LAYOUTS = (("text",), *CHATS, *PAIRS)  # the columns that are read by default
ROLES = ("system", "developer", "user", "assistant", "tool")
SHAREGPT = {"from": "role", "value": "content", "human": "user", "gpt": "assistant"}
WRITTEN_CHAT = re.compile(r"""\[\s*\{\s*["'](role|content|from|value)["']""")  # a list of messages in a CSV file
NO_TEMPLATE = (
    "conversations need a chat template, but the tokenizer has none: choose a chat model (--set model=hf:NAME), "
    "or a tokenizer that was saved with a template (--set data_options.tokenizer=FOLDER)"
)


def select(text: Text, column: str | None, tokenizing: ExistingTokenizer | None) -> Text:
    """Return the text in this column, or in the first of `LAYOUTS` that the files have. Text files need neither."""
    if not (text.reader or column):
        return text
    columns, first = _first_row(text, [(column,)] if column else LAYOUTS)
    is_chat = columns in CHATS or _is_chat(first)
    if not is_chat and columns not in PAIRS:
        return replace(text, reader=text.reader or tables.by_content, columns=columns)
    tokenizer = tokenizing and for_transformers(tokenizing)
    template = tokenizer and tokenizer.chat_template
    if is_chat and not template:
        raise DataError(f"{text.paths[0]}: {NO_TEMPLATE}")
    how = "by the tokenizer's chat template" if template else "as plain text, since the tokenizer has no chat template"
    remark = f"{text.paths[0]}: the records ({', '.join(columns)}) are rendered {how}"
    return Dialogues(text.paths, text.reader, (*text.remarks, remark), columns, tokenizer, template)


def _is_chat(value: object) -> bool:
    if isinstance(value, list):
        return any(isinstance(item, dict) for item in value)
    return isinstance(value, str) and bool(WRITTEN_CHAT.match(value))


def _first_row(text: Text, layouts: Sequence[tuple[str, ...]]) -> tuple[tuple[str, ...], object]:
    """Return the first layout that the text has, and the first value in its first column."""
    errors = []
    for columns in layouts:
        try:
            return columns, next((values[0] for *_, values in text.rows(columns)), None)
        except tables.MissingColumn as error:
            errors.append(error)
    known = "; ".join(", ".join(columns) for columns in LAYOUTS)
    raise DataError(f"{errors[0]}: --set data_options.text_column=NAME selects one. By default these are read: {known}")


@dataclass(frozen=True)
class Dialogues(Text):
    """Each row is one `Part`, so that it gets the same tokens as from `apply_chat_template`, and no others."""

    tokenizer: Any = None  # of transformers; None if it is yet to be trained
    template: object = None
    unit = "records"

    def state(self) -> object:
        return super().state(), self.template, self.tokenizer and self.tokenizer.special_tokens_map

    def parts(self) -> Iterator[Part]:
        for _, place, (*values, system, tools) in self.rows((*self.columns, SYSTEM, TOOLS)):
            try:
                yield self._rendered(values, _paragraphs(system), tools if isinstance(tools, list) else None)
            except Exception as error:  # a template is a program, and may raise anything
                raise DataError(f"{place}: {error}") from error

    def _rendered(self, values: Sequence[Any], system: str, tools: list[Any] | None) -> Part:
        if self.template and (len(values) == 1 or _is_chat(values[0])):
            messages = [message for value in values for message in _messages(value)]
        elif values[-1] is None:
            raise ValueError(f"the record has no {self.columns[-1]}")
        else:
            end = getattr(self.tokenizer, "eos_token", None) or ""
            prompt, answer = _paragraphs(*values[:-1]), _paragraphs(values[-1]).removesuffix(end)
            if not self.template:
                gap = "" if prompt[-1:].isspace() or answer[:1].isspace() else "\n"
                return Part(_paragraphs(system, prompt + gap + answer + end), ends=not end)
            if prompt.startswith(tuple(self.tokenizer.all_special_tokens)):  # it has been through a template already
                return Part(prompt + answer + end, ends=False)
            messages = [{"role": "user", "content": prompt}, {"role": "assistant", "content": answer}]
        if system and messages[0]["role"] != "system":
            messages.insert(0, {"role": "system", "content": system})
        return Part(_paragraphs(self.tokenizer.apply_chat_template(messages, tools=tools, tokenize=False)), ends=False)


def _paragraphs(*cells: object) -> str:
    """Join the cells that are not empty. A number counts as text, since it may be an answer. pandas' NaN is empty."""
    texts = (str(cell).removeprefix("nan") if isinstance(cell, int | float) else cell for cell in cells)
    return b"\n\n".join(filter(None, (tables.as_bytes(text, "a value") for text in texts))).decode()


def _messages(value: object) -> Iterator[dict[str, Any]]:
    """Yield the messages as templates expect them. These would drop or misprint a malformed one without a word."""
    if isinstance(value, str) and _is_chat(value):
        value = json.loads(value)
    if not value or not isinstance(value, list) or not all(isinstance(message, dict) for message in value):
        raise ValueError(f'{value!r:.60} is not a list of messages such as {{"role": "user", "content": "Hello"}}')
    for number, given in enumerate(value, 1):
        message = {SHAREGPT.get(key, key): item for key, item in given.items() if item is not None}  # as in parquet
        role = str(message.get("role")).lower()
        message["role"] = SHAREGPT.get(role, role)
        if message["role"] not in ROLES:
            raise ValueError(f"message {number} needs a role, one of {', '.join(ROLES)}: {given!r:.80}")
        if not isinstance(message.setdefault("content", "" if message.get("tool_calls") else None), str):
            raise ValueError(f"message {number} needs a text as its content: {given!r:.80}")
        yield message
