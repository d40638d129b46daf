"""Check what a peer has sent before it is used. Bad data then ends only its link, and any other exception is a bug."""

from collections.abc import Iterator
from contextlib import contextmanager
from types import UnionType
from typing import Any

DECODING_ERRORS = (ValueError, TypeError, LookupError, ArithmeticError, AttributeError, RuntimeError)


class Malformed(ConnectionError):
    """The other side has sent something that no learner sends."""


@contextmanager
def decoding(what: str) -> Iterator[None]:
    """Turn errors into Malformed. The block must do nothing but decode, or a bug in it would be blamed on the peer."""
    try:
        yield
    except DECODING_ERRORS as error:
        raise Malformed(f"{what} is malformed: {error!r:.200}") from error


def field(header: Any, name: str, kind: Any) -> Any:
    """Return `header[name]`. Raises Malformed unless it exists and has the type `kind`, such as `list[int]`."""
    if not (isinstance(header, dict) and name in header and _has_type(header[name], kind)):
        raise Malformed(f"a message has no valid {name!r}")
    return header[name]


def _has_type(value: Any, kind: Any) -> bool:
    if type(value) is kind:  # the usual case, and every heartbeat has dozens
        return True
    if isinstance(kind, UnionType):
        return type(value) in kind.__args__ or any(_has_type(value, each) for each in kind.__args__)
    if not hasattr(kind, "__origin__"):
        return kind is Any or isinstance(value, int | float if kind is float else kind)
    if kind.__origin__ is dict:
        return isinstance(value, dict) and all(_has_type(item, kind.__args__[1]) for item in value.values())
    return isinstance(value, list) and all(_has_type(item, kind.__args__[0]) for item in value)
