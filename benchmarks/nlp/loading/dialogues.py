"""Turn conversations, and prompts with answers, into the text that a language model is trained on.

Without a chat template, a sample is the prompt, the answer and the end-of-sequence token. A line break separates the
first two, unless white space already does. A conversation is skipped if the template drops a tool call of it.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

from benchmarks.common.loading import limits, tables
from benchmarks.nlp.loading import messages
from benchmarks.nlp.loading.chat_template import ANSWER_MARK, Conversation, answer_start
from benchmarks.nlp.loading.texts import Part, Text
from benchmarks.nlp.loading.tokenizing import ExistingTokenizer, SavedTokenizer, for_transformers
from horovod_dpsgd.errors import DataError

FORMAT = 2  # increase it when the same records give another text
CHATS = (("messages",), ("conversations",))
PAIRS = (("instruction", "output"), ("prompt", "completion"), ("instruction", "response"))
ESSENTIAL = {"tool_calls", "the content of user messages"}  # without these, a model would learn to invent answers
OPTIONAL = ("system", "input", "context", "history", "tools", "functions", "chat_template_kwargs")  # columns
NAME_COLUMNS = (
    "--set data_options.text_column=NAME selects a column of texts or conversations, and "
    "--set data_options.prompt_column=NAME --set data_options.answer_column=NAME select prompts and answers"
)
NO_TEMPLATE = (
    "conversations need a chat template, but the tokenizer has none: choose a chat model (--set model=hf:NAME), "
    "or a tokenizer that was saved with a template (--set data_options.tokenizer=FOLDER)"
)


def select(
    text: Text,
    named: tuple[str, ...] | None,
    tokenizing: ExistingTokenizer | SavedTokenizer | None,
    whole_answers: bool = True,
) -> Text:
    """Return the text in the named columns, or in the first known layout of the files. Text files need neither.

    Args:
        whole_answers: As in `Dialogues`.
    """
    answers_only = bool(tokenizing and tokenizing.marks_answers)
    if not (text.reader or named or answers_only):
        return text
    known = (*CHATS, *PAIRS) if answers_only else (("text",), *CHATS, *PAIRS)
    columns, first = _first_row(text, [named] if named else known)
    is_chat = columns in CHATS or messages.is_chat(first) or (answers_only and len(columns) == 1)
    if not is_chat and len(columns) == 1:
        return replace(text, reader=text.reader or tables.by_content, columns=columns)
    tokenizer = tokenizing and for_transformers(tokenizing)
    template = tokenizer and tokenizer.chat_template
    if is_chat and not template:
        raise DataError(f"{text.paths[0]}: {NO_TEMPLATE}")
    how = "by the tokenizer's chat template" if template else "as plain text, since the tokenizer has no chat template"
    remark = f"{text.paths[0]}: the records ({', '.join(columns)}) are rendered {how}"
    remarks = (*text.remarks, remark)
    return Dialogues(text.paths, text.reader, remarks, columns, tokenizer, template, answers_only, whole_answers)


def _first_row(text: Text, layouts: Sequence[tuple[str, ...]]) -> tuple[tuple[str, ...], object]:
    """Return the first layout that the text has, and the first value in its first column."""
    errors = []
    for columns in layouts:
        try:
            return columns, next((values[0] for *_, values in text.rows(columns)), None)
        except tables.MissingColumn as error:
            errors.append(error)
    tried = "; ".join(" with ".join(columns) for columns in layouts)
    raise DataError(f"{errors[0]}: {NAME_COLUMNS}. These were looked for: {tried}") from errors[0]


@dataclass(frozen=True)
class Dialogues(Text):
    """Reads conversations from tables. Each is one `Part`, so that it gets the tokens of `apply_chat_template`."""

    tokenizer: Any = None  # of transformers; None if it is yet to be trained
    template: object = None
    answers_only: bool = False  # whether the loss covers only the answers
    whole_answers: bool = True  # whether an answer begins after the generation prompt, or only with its content
    unit = "records"
    size_unit = "record"  # to count characters, every record would have to be rendered

    def state(self) -> object:
        named_tokens = self.tokenizer and self.tokenizer.special_tokens_map
        state = FORMAT, super().state(), self.template, named_tokens, self.answers_only
        return (*state, "whole answers") if self._whole_answers else state

    @property
    def _whole_answers(self) -> bool:
        return self.answers_only and self.whole_answers

    def _measure(self) -> int:
        return sum(1 for _ in self.rows(self.columns))

    def size_of(self, part: Part) -> int:
        return 1

    @cached_property
    def _special_tokens(self) -> tuple[str, ...]:
        added = [token.content for token in self.tokenizer.added_tokens_decoder.values() if token.special]
        return (*self.tokenizer.all_special_tokens, *added)

    def parts(self) -> Iterator[Part]:
        read = {column.strip().lower() for column in self.columns}
        for _, place, (*values, record) in self.rows((*self.columns, tables.RECORD)):
            try:
                others = {name: value for key, value in record.items() if (name := key.strip().lower()) not in read}
                cells = [*values, *(others.get(name, "") for name in OPTIONAL)]
                limits.warn_if_long(place, sum(len(str(cell)) for cell in cells))
                part = self._shortened(self._rendered(values, others))
            except Exception as error:  # a template is a program, and may raise anything
                raise DataError(f"{place}: {error}") from error
            unread = [f"the column {name!r} is not read" for name, cell in others.items() if cell not in (None, "", [])]
            yield part._replace(warnings=(*part.warnings, *unread), place=place)

    def with_open_answer(self, prompt: Any, others: dict[str, Any]) -> Part:
        """Render a prompt or a conversation as in training, with a placeholder as its last and only marked answer.

        A role's name that the generation prompt lacks is left out of that answer: no user wants to read it.
        """
        part = self._with_placeholder(prompt, others)
        ((start, end),) = part.answers
        from_content = replace(self, whole_answers=False)
        ((content, _),) = from_content._with_placeholder(prompt, others).answers
        start = max(start, len(part.text[:content].rstrip(" ")))
        return part._replace(answers=((start, end),))

    def _with_placeholder(self, prompt: Any, others: dict[str, Any]) -> Part:
        try:
            if messages.is_chat(prompt):
                if not self.template:
                    raise ValueError("a conversation needs a chat template, but the run's tokenizer has none")
                prompt = list(messages.read(prompt))
                prompt = prompt[:-1] if prompt[-1]["role"] == "assistant" else prompt
            part = self._rendered((prompt, ANSWER_MARK), {key.strip().lower(): cell for key, cell in others.items()})
        except Exception as error:  # as in `parts`
            raise DataError(str(error)) from error
        if not part.answers:
            raise DataError("; ".join(part.warnings))
        return part._replace(answers=part.answers[-1:])

    def closing_tokens(self) -> list[int]:
        """Return the special token with which the chat template ends an answer, if there is one."""
        if not self.template:
            return []
        try:
            part = replace(self, answers_only=True).with_open_answer("a", {})
        except DataError:  # the template renders no answer to a plain question, so `predict` stops at none either
            return []
        return prompt_and_closing(part, self.tokenizer.backend_tokenizer)[1]

    def _shortened(self, part: Part) -> Part:
        """Drop the end of a huge conversation, which would be truncated after it has taken gigabytes to tokenize."""
        if not self.answers_only or len(part.text) <= limits.MAX_CONVERSATION:
            return part
        size = limits.MANY_CHARACTERS
        answers = [(start, min(end, size)) for start, end in part.answers if start < size]
        return part._replace(text=part.text[:size], answers=answers)

    def _rendered(self, values: Sequence[Any], others: dict[str, Any]) -> Part:
        """Render the values in `columns`. The record's other columns are removed from `others` as they are used."""
        if len(values) == 1:
            return self._chat(list(messages.read(values[0])), others)
        prompt, answer = values
        if answer is None:
            raise ValueError(f"the record has no {self.columns[-1]}")
        if self.template and messages.is_chat(prompt):
            answer = answer if messages.is_chat(answer) else [{"role": "assistant", "content": _paragraphs(answer)}]
            completion = list(messages.read(answer))
            return self._chat([*messages.read(prompt), *completion], others, last=len(completion))
        if self.columns[0] != "prompt":  # a prompt has its context in it
            context = others.pop("context") if isinstance(others.get("context"), str) else None
            prompt = _paragraphs(prompt, others.pop("input", None), context)
        end = getattr(self.tokenizer, "eos_token", None) or ""
        prompt = _paragraphs(prompt)
        answer = _paragraphs(answer).removesuffix(end)
        if not self.template:
            gap = "" if prompt[-1:].isspace() or answer[:1].isspace() else "\n"
            prompt = _paragraphs(others.pop("system", None), prompt + gap)
            if self.answers_only and self.tokenizer.bos_token_id in self.tokenizer.encode(""):
                prompt = self.tokenizer.bos_token + prompt.removeprefix(self.tokenizer.bos_token)
        elif not prompt.startswith(self._special_tokens):  # otherwise it has been through a template already
            history = messages.history(_take(others, "history", list))
            return self._chat([*history, *messages.exchange(prompt, answer)], others)
        part = Part(prompt + answer + end, ends=not (end or self.template))
        if not answer.strip():
            return part._replace(warnings=("an answer is empty",))
        start = len(prompt)
        if self._whole_answers:
            last = prompt[-1:]
            start += answer_start(self.tokenizer, last, last + answer) - len(last)
        return part._replace(answers=((start, len(part.text)),))

    def _chat(self, chat: list[messages.Message], others: dict[str, Any], last: int = 0) -> Part:
        """Render a conversation by the template. If `last` is given, only so many last messages are trained."""
        if chat[0]["role"] != "system" and (system := _paragraphs(others.pop("system", None))):
            chat.insert(0, {"role": "system", "content": system})
        tools = [messages.decoded(tool) for tool in _take(others, "tools", list)]
        tools += [{"type": "function", "function": function} for function in _take(others, "functions", list)]
        variables = {"tools": tools or None} | _take(others, "chat_template_kwargs", dict)
        conversation = Conversation(self.tokenizer, chat, variables, self._whole_answers)
        return self._with_answers(conversation, len(chat) - last if last else 0)

    def _with_answers(self, conversation: Conversation, first: int) -> Part:
        omitted = conversation.omitted()
        trained = []
        warnings = {f"the model's chat template leaves out {name}" for name in omitted}
        for index, message in enumerate(conversation.messages[first:], first):
            if message["role"] != "assistant":
                continue
            weight = message.get("weight", 1)
            if not (message["content"].strip() or "tool_calls" in message):
                warnings.add("an answer is empty")
            elif not self.answers_only:
                if weight != 1:
                    warnings.add("an answer is trained on despite its weight, which only --set task=chat honors")
            elif weight not in (0, 1):
                raise ValueError(f"the weight of an answer must be 0 or 1, but is {weight!r}")
            elif index == 0:
                warnings.add("an answer without a message before it is not trained on")
            elif weight and not omitted & ESSENTIAL:
                trained.append(index)
        answers = conversation.spans(trained, self._special_tokens)
        if any(not conversation.text.endswith(self._special_tokens, *span) for span in answers):
            warnings.add("the chat template ends an answer without a special token, so the model may not learn to stop")
        return Part(_paragraphs(conversation.text), ends=False, answers=answers, warnings=sorted(warnings))


def prompt_and_closing(part: Part, tokenizer: Any) -> tuple[list[int], list[int]]:
    """Return the tokens that precede an open answer, and the special token that ends it, if there is one.

    Args:
        part: The result of `Dialogues.with_open_answer`.
        tokenizer: One of the `tokenizers` library.
    """
    ((start, end),) = part.answers
    encoding = tokenizer.encode(part.text[:end], add_special_tokens=False)
    first = next(index for index, (_, token_end) in enumerate(encoding.offsets) if token_end > start)
    return encoding.ids[:first], [token for token in encoding.ids[-1:] if not tokenizer.decode([token])]


def _take(columns: dict[str, Any], name: str, kind: type) -> Any:
    """Remove and return the list or mapping in a column. Any other value stays, and is reported as not read."""
    return messages.decoded(columns.pop(name)) if isinstance(messages.decoded(columns.get(name)), kind) else kind()


def _paragraphs(*cells: object) -> str:
    """Join the cells that are not empty. A number counts as text, since it may be an answer. pandas' NaN is empty."""
    texts = (str(cell).removeprefix("nan") if isinstance(cell, int | float) else cell for cell in cells)
    return b"\n\n".join(filter(None, (tables.as_bytes(text, "a value") for text in texts))).decode()
