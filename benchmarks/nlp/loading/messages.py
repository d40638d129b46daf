"""Convert the messages of common data formats to the form that chat templates expect."""

import ast
import json
import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

Message = dict[str, Any]
ROLES = ("system", "developer", "user", "assistant", "tool")
OTHER_ROLES = {"human": "user", "gpt": "assistant", "model": "assistant", "function": "tool", "observation": "tool"}
OTHER_KEYS = {"from": "role", "value": "content", "loss": "weight", "train": "weight", "training": "weight"}
WRITTEN_CHAT = re.compile(r"""\[\s*\{\s*["'](role|content|from|value)["']""")  # a list of messages in a CSV file


def decoded(value: Any) -> Any:
    """Parse a list or mapping that is stored as JSON, or as pandas writes it to CSV. Return other values unchanged."""
    if isinstance(value, str) and value.lstrip().startswith(("[", "{")):
        for parse in (json.loads, ast.literal_eval):
            # The caller reports text that it cannot use. The parsers raise the last two for deep nesting
            with suppress(ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
                return parse(value)
    return value


def is_chat(value: object) -> bool:
    """Return whether a table's cell holds messages."""
    if isinstance(value, list):
        return any(isinstance(decoded(item), dict) for item in value)
    return isinstance(value, str) and bool(WRITTEN_CHAT.match(value))


def exchange(prompt: str, answer: str) -> list[Message]:
    return [{"role": "user", "content": prompt}, {"role": "assistant", "content": answer}]


def history(turns: list[Any]) -> Iterator[Message]:
    """Yield the messages of earlier turns, each of which is a message or a pair of a prompt and an answer."""
    for turn in turns:
        yield from read(exchange(*turn) if isinstance(turn, list | tuple) and len(turn) == 2 else [turn])


def read(value: object) -> Iterator[Message]:
    """Yield the messages in a cell. Raises ValueError for a malformed one, which a template might misprint."""
    value = decoded(value)
    if not isinstance(value, list) or not value or not all(isinstance(decoded(item), dict) for item in value):
        raise ValueError(f'{value!r:.60} is not a list of messages such as [{{"role": "user", "content": "Hello"}}]')
    for number, given in enumerate(map(decoded, value), 1):
        try:
            yield _message(given)
        except ValueError as error:
            raise ValueError(f"message {number} {error}: {given!r:.80}") from error


def _message(given: Message) -> Message:
    message = {OTHER_KEYS.get(key, key): value for key, value in given.items() if value is not None}
    role = str(message.get("role")).lower()
    if role == "function_call":  # ShareGPT has a role for what OpenAI's older format has as a key
        role = "assistant"
        message["function_call"] = message.pop("content", None)
    message["role"] = OTHER_ROLES.get(role, role)
    if message["role"] not in ROLES:
        raise ValueError(f"needs a role, one of {', '.join(ROLES)}")
    calls = decoded(message.pop("tool_calls", None) or message.pop("function_call", None))
    if calls:
        message["tool_calls"] = [_tool_call(decoded(call)) for call in (calls if isinstance(calls, list) else [calls])]
        message.setdefault("content", "")
    parts = message.get("content")
    if isinstance(parts, list):
        if not all(isinstance(part, dict) and isinstance(part.get("text"), str) for part in parts):
            raise ValueError("has a part other than text, which is not supported")
        message["content"] = "".join(part["text"] for part in parts)
    if not isinstance(message.get("content"), str):
        raise ValueError("needs a text as its content")
    return message


def _tool_call(call: Any) -> dict[str, Any]:
    function = call.get("function", call) if isinstance(call, dict) else None
    if not isinstance(function, dict) or "name" not in function:
        raise ValueError("needs a name and arguments in each of its tool_calls")
    arguments = decoded(function.get("arguments") or function.get("parameters") or {})
    return call | {"type": "function", "function": function | {"arguments": arguments}}
