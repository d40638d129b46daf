"""Apply a chat template, and find out where it puts the answers and what it leaves out.

Few templates declare either. So a conversation is rendered again with marks in its messages, which are then looked up.
Most templates only copy the contents into a frame that depends on the roles. These renderings then fill a cached frame.

A template that inserts the date always gets 26 July 2024.
"""

import json
import re
from collections.abc import Sequence
from copy import deepcopy
from datetime import datetime
from functools import cached_property, lru_cache
from itertools import accumulate, compress, count
from operator import ne
from typing import Any

from benchmarks.nlp.loading.messages import Message, exchange

DATE = datetime(2024, 7, 26)  # for templates that print today's date, so that a run can be resumed on another day
DATE_CODES = "".join(f"|replace('%{code}', '{DATE:%{code}}')" for code in [*"aAbBcdDeFHIjmMpSTxXyYzZ", "-d", "-m"])
# transformers passes no functions to a template, so a macro replaces its clock.
FIXED_CLOCK = "{% macro strftime_now(format) %}{{ format" + DATE_CODES + " }}{% endmacro %}\n"
# Letters and digits, which no template escapes or trims
MARK = "Zq7markX"
ANSWER_MARK = "Zq7answerX"
SLOT = "Zq7slotX"
NUMBERED_SLOT = re.compile(rf"{SLOT}(\d+)X")
SPACES = re.compile(r"\s*")
NOT_TEXT = ("role", "weight", "id", "tool_call_id", "tool_calls")


class Conversation:
    """A conversation as a tokenizer's chat template renders it, with `variables` such as the tools.

    Args:
        whole_answers: Whether an answer is all that follows the tokens of the generation prompt. Otherwise it lacks
            what a template without such a prompt puts before the content.
    """

    def __init__(
        self, tokenizer: Any, messages: list[Message], variables: dict[str, Any], whole_answers: bool = True
    ) -> None:
        self.tokenizer = tokenizer
        self.whole_answers = whole_answers
        self.messages = messages
        self.template = tokenizer.get_chat_template(tools=variables["tools"])
        self.variables = variables
        functions = [call["function"] for message in messages for call in message.get("tool_calls", ())]
        functions = [function for function in functions if isinstance(function["arguments"], dict)]
        try:  # most templates expect the arguments as a mapping, but some print or concatenate them as JSON text
            self.text = self._render(messages)
            expects_json = any(each["arguments"] and str(each["arguments"]) in self.text for each in functions)
        except TypeError:
            expects_json = True
        if expects_json:
            for function in functions:
                function["arguments"] = json.dumps(function["arguments"], ensure_ascii=False)
            self.text = self._render(messages)

    def _render(self, messages: list[Message], **variables: Any) -> str:
        return _apply(self.tokenizer, self.template, messages, self.variables | variables)

    def _fill_frame(self, messages: list[Message], **variables: Any) -> str:
        """Return what `_render` would if the template copied the contents, whatever they are."""
        contents = []
        outline = []
        for index, message in enumerate(messages):
            content = message["content"].strip()  # the white space stays in the outline, as a template may trim it
            slot = f"{SLOT}{index}X" if content else ""
            contents.append(content)
            outline.append(message | {"content": message["content"].replace(content, slot, 1)})
        frame = _frame(self.tokenizer, self.template, json.dumps([outline, self.variables | variables]))
        return NUMBERED_SLOT.sub(lambda found: contents[int(found[1])], frame)

    @cached_property
    def _fits_frames(self) -> bool:
        """Whether frames give this conversation's text, and the prompt for its last message."""
        prompt = self.messages[:-1]
        try:
            if self._fill_frame(self.messages) != self.text:
                return False
            expected = self._render(prompt, add_generation_prompt=True)
            return self._fill_frame(prompt, add_generation_prompt=True) == expected
        except Exception:  # a template may refuse an outline in any way. What it makes of the real messages then counts
            return False

    def _variant(self, messages: list[Message], **variables: Any) -> str:
        """Render a part of the conversation, or the conversation with marks."""
        render = self._fill_frame if self._fits_frames else self._render
        return render(messages, **variables)

    def _after_mark(self, messages: list[Message], **variables: Any) -> str:
        return self._variant(messages, **variables).rpartition(MARK)[2]

    def omitted(self) -> set[str]:
        """Return the names of the conversation's parts that the text lacks."""
        marked = [dict(message) for message in self.messages]
        names = []

        def mark(name: str) -> str:
            names.append(name)
            return f"{MARK}{len(names)}X"

        for message in marked:
            if "tool_calls" in message:
                message["tool_calls"] = deepcopy(message["tool_calls"])
                for call in message["tool_calls"]:
                    call["function"]["name"] += mark("tool_calls")
            for key, value in message.items():
                if value and key not in NOT_TEXT and (message["role"], key) != ("tool", "name"):
                    end = mark(f"the {key} of {message['role']} messages")
                    message[key] = value + end if isinstance(value, str) else value
            if "</think>" in message["content"]:
                message["content"] = message["content"].replace("</think>", mark("the text in <think>") + "</think>")
        text = self._variant(marked)
        omitted = {name for number, name in enumerate(names, 1) if f"{MARK}{number}X" not in text}
        tools = self.variables["tools"]
        if tools and self._render(self.messages, tools=tools * 2) == self.text:
            omitted.add("tools")
        return omitted

    def spans(self, indices: Sequence[int], special_tokens: tuple[str, ...]) -> list[tuple[int, int]]:
        """Return the ranges of the text that the model generates for these answers, with the ends of their turns.

        The time is linear in the conversation's length, because each answer is rendered after a short history. Only
        a template for which that makes a difference, such as one that numbers the turns, gets the whole history.
        """
        if not indices:
            return []
        offsets = self._offsets(indices)
        last = indices[-1]
        short = self._short_history(last)
        whole = self.messages[: last + 1]
        is_local = len(short) == len(whole) or self._last_turn(short) == self._last_turn(whole)
        spans = []
        for index in indices:
            history = self._short_history(index) if is_local and index in offsets else self.messages[: index + 1]
            if index in offsets:
                rest = self.text[offsets[index] :]
            else:
                rest = self._after_mark(_marked(self.messages, {index - 1: MARK}))
            start, end = self._span_in(rest, history, special_tokens)
            if end <= start or not self.text.endswith(rest):
                advice = "--set task=text trains on all"
                raise ValueError(f"message {index + 1} is not found in the template's text: {advice}")
            offset = len(self.text) - len(rest)
            spans.append((offset + start, offset + end))
        return spans

    def _offsets(self, indices: Sequence[int]) -> dict[int, int]:
        """Return where the content before each of these messages ends in the text, if one rendering can show that."""
        marked = self._variant(_marked(self.messages, {index - 1: f"{MARK}{index}X" for index in indices}))
        pieces = re.split(rf"{MARK}(\d+)X", marked)
        texts = pieces[::2]
        found = map(int, pieces[1::2])
        return dict(zip(found, accumulate(map(len, texts)), strict=False)) if "".join(texts) == self.text else {}

    def _short_history(self, index: int) -> list[Message]:
        """Return the system message, the last question, the last call of tools, and the answer at `index`."""
        messages = self.messages
        question = next((k for k in range(index - 1, 0, -1) if messages[k]["role"] == "user"), 0)
        call = next((k for k in range(index - 1, question, -1) if messages[k]["role"] == "assistant"), question)
        system = [0] if messages[0]["role"] in ("system", "developer") else []
        return [messages[k] for k in sorted({*system, question, *range(call, index + 1)})]

    def _last_turn(self, history: list[Message]) -> tuple[str, str]:
        """Return the text that follows the last but one message: up to the start of the answer, and up to its end.

        Only this text is compared with the whole conversation's, because many templates rewrite earlier turns.
        """
        *prompt, answer = _marked(history, {len(history) - 2: MARK})
        if self.whole_answers or "add_generation_prompt" in self.template:
            header = self._after_mark(prompt, add_generation_prompt=True)
        else:
            header = self._after_mark([*prompt, {"role": "assistant", "content": ANSWER_MARK}]).split(ANSWER_MARK)[0]
        return header, self._after_mark([*prompt, answer])

    def _span_in(self, rest: str, history: list[Message], special_tokens: tuple[str, ...]) -> tuple[int, int]:
        """Return the range of the history's last answer in `rest`, the text after the message before that answer."""
        header, turn = self._last_turn(history)
        is_closed = turn.rstrip().endswith(special_tokens)
        turn = turn.rstrip() if is_closed else turn  # generation stops at the closing token
        start = answer_start(self.tokenizer, header, rest) if self.whole_answers else _shared(header, rest)
        end = len(turn)
        if not rest.startswith(turn):  # the template renders a last answer differently, so look for that token
            closing = self._after_mark(exchange("a", MARK) + exchange("b", "c")).lstrip()
            stops = [token for token in special_tokens if closing.startswith(token) or turn.endswith(token)]
            stops = stops if is_closed else list(special_tokens)
            end = min((rest.index(stop, start) + len(stop) for stop in stops if stop in rest[start:]), default=0)
        return start, end


def answer_start(tokenizer: Any, prompt: str, text: str) -> int:
    """Return where `text` stops having the tokens of `prompt`, which is the end of a generation prompt.

    Most tokenizers join a space to a word, but not to a digit. Such a space at the prompt's end always belongs to the
    answer, because the prompt cannot depend on what the model will say.
    """
    opening = text[: _shared(prompt, text)]
    spaces = SPACES.match(text, len(opening))  # they may merge with the prompt's last token
    if spaces and not opening.endswith(" "):
        opening += spaces[0]
    return _length_of_shared_tokens(tokenizer, prompt, opening)


@lru_cache(maxsize=1024)
def _length_of_shared_tokens(tokenizer: Any, prompt: str, opening: str) -> int:
    before = "a"  # a tokenizer may treat the start of a text differently
    word = "a" if opening[-1:].isspace() else ""  # how white space is split depends on what follows it
    options = {"add_special_tokens": False, "return_offsets_mapping": True, "verbose": False}
    expected = tokenizer(before + prompt, **options)
    found = tokenizer(before + opening + word, **options)
    shared = _shared(expected["input_ids"], found["input_ids"])
    end = found["offset_mapping"][shared - 1][1] if shared else 0
    return max(0, min(end - len(before), len(opening)))


def _shared(one: Any, other: Any) -> int:
    """Return the length of the beginning that two texts or lists share."""
    differing = compress(count(), map(ne, one, other, strict=False))  # no loop in Python, since texts are long
    return next(differing, min(len(one), len(other)))


def _apply(tokenizer: Any, template: str, messages: list[Message], variables: dict[str, Any]) -> str:
    variables = variables | {"chat_template": FIXED_CLOCK + template}
    return tokenizer.apply_chat_template(messages, tokenize=False, **variables)


@lru_cache(maxsize=1024)
def _frame(tokenizer: Any, template: str, outline: str) -> str:
    """Render an outline: the JSON of messages with slots as their contents, and of the template's variables."""
    messages, variables = json.loads(outline)
    return _apply(tokenizer, template, messages, variables)


def _marked(messages: list[Message], marks: dict[int, str]) -> list[Message]:
    """Add marks to the contents at these indices. They precede trailing white space, which a template may trim."""
    marked = list(messages)
    for index, mark in marks.items():
        content = messages[index]["content"]
        end = len(content.rstrip())
        marked[index] = messages[index] | {"content": content[:end] + mark + content[end:]}
    return marked
