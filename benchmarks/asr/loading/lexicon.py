"""Read pronunciation dictionaries in the formats of CMUdict and Kaldi, and look up the words of transcripts in them.

    READ  R EH1 D              CMUdict: digits mark stress
    read(2) R IY1 D # past     another pronunciation: numbered, or simply another line
    READ 0.7 R_B IY_I D_E #1   Kaldi: with probabilities, positions in the word, and disambiguation symbols

Comments begin with # or ;;;.
"""

import re
import unicodedata
from collections.abc import Callable
from functools import cache
from pathlib import Path

from benchmarks.asr.loading.kaldi_tables import normalize_name
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system import text_files

CMUDICT = "AA AE AH AO AW AY B CH D DH EH ER EY F G HH IH IY JH K L M N NG OW OY P R S SH T TH UH UW V W Y Z ZH"
PHONES = frozenset(CMUDICT.split())
NO_SPEECH = {"SIL", "SPN", "NSN", "LAU", "OOV", "UNK", "GBG"}  # Kaldi's names for silence, noise, laughter, ...
COMMENT = re.compile(r"(^|\s)(#|;;;).*")
SEPARATOR = re.compile(r"[\s,;:]+")  # commas and semicolons occur in files written by hand or by spreadsheets
NUMBERED = re.compile(r"\(\d+\)$")
STRESS_AND_POSITION = re.compile(r"[0-2]?(_[BEIS])?$")
APOSTROPHES = str.maketrans("\u2019\u2018\u02bc\u00b4`", "'''''")
NON_SPEECH_MARK = re.compile(r"[][<>{}]")  # as in [noise] and <unk>
SPOKEN_SYMBOLS = "&%@#§"

Lexicon = dict[str, tuple[str, ...]]


def read_lexicon(path: Path) -> Lexicon:
    """Return all pronunciations of each word, in lower case, as phones separated by spaces.

    Entries for silence and noise are left out, because the aligner has its own. Raises DataError for a line without
    phones or with unknown ones.
    """
    lexicon: Lexicon = {}
    for number, line in enumerate(text_files.lines(path), 1):
        word, *phones = SEPARATOR.split(COMMENT.sub("", line).strip())
        if not word:
            continue
        while phones and _is_number(phones[0]):
            del phones[0]
        plain = [_plain(phone) for phone in phones]
        unknown = [phone for phone, its in zip(phones, plain, strict=True) if its not in PHONES]
        if unknown and (set(plain) <= NO_SPEECH or word[0] in "<[{(!%"):
            continue
        if unknown or not phones:
            problem = f"the phone {unknown[0]}, which is not one of CMUdict's" if unknown else "no phones"
            raise DataError(f"{path}, line {number}: {word} has {problem}; WORD PHONE PHONE... is expected, as GO G OW")
        word = NUMBERED.sub("", normalize_name(word).lower()).translate(APOSTROPHES)
        lexicon[word] = tuple(dict.fromkeys((*lexicon.get(word, ()), " ".join(plain))))
    if not lexicon:
        raise DataError(f"{path} has no words; WORD PHONE PHONE... is expected in each line, as GO G OW")
    return lexicon


def words_of(written: str, is_known: Callable[[str], bool]) -> list[str] | None:
    """Return the dictionary words for one token of a transcript (the text between two spaces); None if one is unknown.

    Surrounding punctuation is ignored. If the token itself is unknown, it is also split at punctuation inside.
    """
    if NON_SPEECH_MARK.search(written):
        return None
    # Cf: invisible formatting characters
    plain = "".join(char for char in written.translate(APOSTROPHES) if unicodedata.category(char) != "Cf")
    marks = "".join(filter(_is_punctuation, set(plain)))
    bare = plain.strip(marks)
    for word in (plain, plain.strip(marks.replace("'", "")), bare):
        if is_known(word):
            return [word]
    parts = "".join(" " if _is_punctuation(char) and char != "'" else char for char in bare).split()
    if parts == [bare]:
        return None
    known = [words_of(part, is_known) for part in parts]
    return None if None in known else [word for words in known for word in words or ()]


@cache
def _plain(phone: str) -> str:
    return STRESS_AND_POSITION.sub("", phone.upper())


def _is_punctuation(character: str) -> bool:
    return unicodedata.category(character).startswith("P") and character not in SPOKEN_SYMBOLS


def _is_number(text: str) -> bool:
    try:
        float(text)
    except ValueError:
        return False
    return True
