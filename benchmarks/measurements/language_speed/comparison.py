"""What the comparisons of this benchmark have in common."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from horovod_dpsgd.errors import DataError

CHAT_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"  # only its tokenizer and its template are used


class Measured(NamedTuple):
    """One turn of a contender.

    Attributes:
        done: The real tokens, or the chats, that it has processed.
        seconds: The CPU time that this took.
        padded: The tokens that a model has computed, with the padding.
    """

    done: int
    seconds: float
    padded: int | None = None

    @property
    def rate(self) -> float:
        return self.done / self.seconds


class Comparison(NamedTuple):
    """Several ways to do the same work, by their names. Ours comes first."""

    title: str
    unit: str
    contenders: dict[str, Callable[[], Measured]]


def conversations(path: Path) -> list[list[dict[str, str]]]:
    """Return the records of a file in Alpaca's layout, each as a question and its answer."""
    found = []
    for number, line in enumerate(path.read_text().splitlines(), start=1):
        try:
            record = json.loads(line)
            question = f"{record['instruction']}\n\n{record['input']}".strip()
            found.append([{"role": "user", "content": question}, {"role": "assistant", "content": record["output"]}])
        except (ValueError, KeyError, TypeError) as error:
            raise DataError(f"{path}:{number} is no JSON object with instruction, input and output") from error
    return found
