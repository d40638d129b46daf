"""Count the word and character errors of a transcript, as jiwer's `wer` and `cer` do for the normalized texts.

Normalized texts are in lower case and in Unicode form NFC. Punctuation becomes a space, except for an apostrophe inside
a word. Digits, symbols and combining marks are kept. In languages that are written without spaces, all spaces are
removed, so a sentence counts as one word.
"""

import re
import unicodedata
from typing import NamedTuple

from rapidfuzz.distance import Levenshtein

APOSTROPHES = "'\N{RIGHT SINGLE QUOTATION MARK}"
OUTER_APOSTROPHE = re.compile(r"(?<!\S)'+|'+(?!\S)")


class Errors(NamedTuple):
    """The edit distances of a hypothesis from its reference, and the length of the reference. Spaces are characters."""

    word_errors: int
    words: int
    character_errors: int
    characters: int


def normalized(text: str, has_spaces: bool = True) -> str:
    """Return a text in Unicode form NFC and in lower case, with single spaces in place of punctuation.

    An apostrophe inside a word stays. So do digits, symbols and combining marks, which are the vowels of many scripts.

    Args:
        has_spaces: Whether the language puts spaces between its words. If it does not, all are removed.
    """
    characters = []
    for character in unicodedata.normalize("NFC", text.lower()):
        if character in APOSTROPHES:
            characters.append("'")
        elif unicodedata.category(character).startswith("P"):
            characters.append(" ")
        else:
            characters.append(character)
    words = OUTER_APOSTROPHE.sub(" ", "".join(characters)).split()
    return " ".join(words) if has_spaces else "".join(words)


def count(reference: str, hypothesis: str) -> Errors:
    """Compare two `normalized` texts."""
    words = reference.split()
    return Errors(
        word_errors=Levenshtein.distance(words, hypothesis.split()),
        words=len(words),
        character_errors=Levenshtein.distance(reference, hypothesis),
        characters=len(reference),
    )
