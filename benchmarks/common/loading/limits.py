"""Name input that is so large that it takes very long, or so deeply nested that it exhausts Python's stack."""

import re

from horovod_dpsgd.system.once import Once
from horovod_dpsgd.system.processes import environment_local_rank
from horovod_dpsgd.terminal.progress import say

MANY_CHARACTERS = 5_000_000  # of a conversation, a prompt or a labelled text: more than a million tokens
MAX_CONVERSATION = 20_000_000  # characters. Tokenizing more in one piece can take over 10 GB on each rank
SAFE_DEPTH = 200  # of arrays and objects in JSON. How many more Python can parse depends on its version
TOO_DEEP = f"the JSON is nested more than {SAFE_DEPTH} levels deep"
STRING_OR_BRACKET = re.compile(r""""[^"\\]*(?:\\.[^"\\]*)*"?|[][{}]""")
STEPS = {"[": 1, "{": 1, "]": -1, "}": -1}

_say_once = Once(say)


def warn_if_long(place: str, characters: int) -> None:
    """Call it before a record is rendered or tokenized, so that the user knows what the program is waiting for."""
    if characters > MANY_CHARACTERS and environment_local_rank() == 0:
        _say_once(f"warning: {place} has {characters:,} characters, so it may take minutes and much memory")


def line_of_excess(text: str) -> int:
    """Return the number of the line, from 1, in which JSON text first exceeds `SAFE_DEPTH`."""
    depth = 0
    for found in STRING_OR_BRACKET.finditer(text):
        depth += STEPS.get(found[0], 0)
        if depth > SAFE_DEPTH:
            return 1 + text.count("\n", 0, found.start())
    return 1
