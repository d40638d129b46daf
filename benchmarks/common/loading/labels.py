"""Turn the labels in a file into classes, and reject or warn about labels that are probably not classes.

Empty cells, `NaN`, `<NA>` and Excel's errors mean no label. `1` and `1.0` are one class, as are `TRUE` and `true`.
Lists, and more than ten real-valued scores, are refused. These become classes with a warning: `None` or `?`, `pos`
beside `positive`, words among numbers, up to ten scores, and very rare labels.
"""

import re
import unicodedata
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from itertools import pairwise

from benchmarks.common.loading import tables
from benchmarks.common.wording import abridged
from horovod_dpsgd.errors import DataError

MISSING = ("NA", "N/A", "n/a", "NULL", "null")  # R, Excel and SQL; an option, because NA is also North America
# NaN, pandas' <NA>, \N and (null) in SQL exports, Excel's errors, and the rule that SQL clients print below a header
NEVER_A_CLASS = re.compile(r"-?nan|<na>|\\N|[(\[<]null[)\]>]|#(n/a|nv|name\?|[a-z/0]+!)|-{3,}", re.IGNORECASE)
MAYBE_MISSING = ("none", "na", "nil", "undefined", "?", "-", ".")
INTEGER = re.compile(r"(-?\d+)([.,]0+)?")  # pandas writes 1.0 in a column with gaps
NUMBER = re.compile(r"[-+]?\d*[.,]?\d+(e[-+]?\d+)?", re.IGNORECASE)
LIST = re.compile(r"""[\[{](['"\d].*|.*,.*|)[\]}]|c\(.*,.*\)|\(['"].*,.*\)""")  # of Python, JSON, PostgreSQL or R
DOCUMENTATION = re.compile(r"(read.?me|licen[cs]e|copying|citation|changelog)\b", re.IGNORECASE)  # of a data set
FEW = 10  # up to this many different labels are accepted as classes, even if they are rare or have decimal places


def name_of(value: object, place: str, missing: Collection[str]) -> str:
    """Return a label's name, which is the same in all file formats, or "" if the label is missing."""
    if value is None:
        return ""
    name = tables.decoded(value, place) if isinstance(value, bytes) else str(value)
    name = " ".join(name.split())
    if isinstance(value, list | dict) or LIST.fullmatch(name):
        raise DataError(f"{place}: the label {name[:40]} is a list, but a sample must have exactly one class")
    integer = INTEGER.fullmatch(name)
    if integer:
        name = integer[1]
    if name in missing or NEVER_A_CLASS.fullmatch(name):
        return ""
    return name.lower() if name.lower() in ("true", "false") else name


def class_name(cell: object, schema: Sequence[str], place: str, missing: Collection[str]) -> str:
    """Return the class that a cell names, or "" for none. With a schema it is an index, and -1 means none."""
    name = unicodedata.normalize("NFC", name_of(cell, place, missing))
    if not schema or not name.removeprefix("-").isdecimal():
        return name
    if int(name) >= len(schema):
        raise DataError(f"{place} has the label {name}, but its schema names only {len(schema)} classes")
    return schema[int(name)] if int(name) >= 0 else ""


def classes(counts: Counter[str], data: object) -> tuple[str, ...]:
    """Return the classes of a training set with these label counts. Raises DataError if the labels are not classes.

    Integers are sorted by value, so that the labels 0 to K-1 are their own class indices.
    """
    names = sorted(counts)
    some = f"{len(names):,} different labels ({abridged([name[:20] for name in names])})"
    if len(names) > FEW and _are_scores(names):
        kind = "lists of labels or real-valued scores" if "," in "".join(names) else "real-valued scores"
        raise DataError(f"{data}: the {some} are {kind}, but a sample must have exactly one class")
    for name in names:
        items = _items(name)
        if len(items) > 1 and items <= counts.keys() and not NUMBER.fullmatch(name):
            raise DataError(f"{data}: the label {name} is a list of labels, but a sample must have exactly one class")
    if len(names) < 2 or len(names) > max(FEW, counts.total() // 2):
        if 2 * len(_count_items(names, ",;| ")) < len(names):  # many combinations of a few words
            raise DataError(f"{data}: the {some} are lists of labels, but a sample must have exactly one class")
        raise DataError(
            f"{data}: {counts.total():,} training samples have {some}, "
            "but two or more classes of several samples are needed"
        )
    _check_spellings(names, data)
    if all(name.removeprefix("-").isdecimal() for name in names):
        names.sort(key=int)
    return tuple(names)


def _check_spellings(names: list[str], data: object) -> None:
    """Raise DataError if two of the names are spellings of one label."""
    spellings: dict[str, str] = {}
    for name in names:
        other = spellings.setdefault(_normalized(name), name)
        if other != name:
            pair = f"{other} and {name} differ only in case"
            if other.casefold() != name.casefold():
                pair = f"{other!a} and {name!a} are two spellings of one label"
            raise DataError(f"{data}: the labels {pair}: use one")


def class_warnings(counts: Counter[str]) -> Iterator[str]:
    """Yield each of the `doubts` as a line for the user."""
    for doubt in doubts(counts):
        yield f"warning: {doubt}"


def doubts(counts: Counter[str]) -> Iterator[str]:
    """Yield a line for each reason to suspect that some of these classes are not meant as classes."""
    names = sorted(counts, key=str.casefold)
    largest = max(counts.values())
    words = [name for name in names if not NUMBER.fullmatch(name)]
    placeholders = [name for name in words if name.lower() in MAYBE_MISSING]
    # The limit grows only with the root of the largest class, because real data sets have long tails
    rare = [name for name in names if 4 * counts[name] ** 2 < largest]
    file_names = [name for name in words if DOCUMENTATION.fullmatch(name)]

    def doubt(reason: str, suspects: list[str]) -> Iterator[str]:
        if suspects:
            with_counts = [f"{name} ({counts[name]:,})" for name in suspects]
            yield f"these classes {reason}: {abridged(with_counts)}"

    yield from doubt("may mean a missing label (see data_options.missing_labels)", placeholders)
    yield from doubt("may be lists of labels", _possible_lists(words, set(names)))
    yield from doubt("may be spellings of one label", _possible_abbreviations(words))
    if len(words) < len(names):
        yield from doubt("are words among numeric labels", words)
    if _are_scores(names):
        yield from doubt("look like real-valued scores", names)
    yield from doubt("have very few samples", rare)
    yield from doubt("may be files about the data set", file_names)


def _possible_lists(words: list[str], names: set[str]) -> list[str]:
    """Return the labels that seem to combine several others."""
    lists = []
    uses = _count_items(words, ",;|/+& ")
    for name in words:  # "cat,dog", if another label has "cat" or "dog" in it
        items = _items(name)
        if len(items) > 1 and any(uses[item] > 1 for item in items):
            lists.append(name)
    for name in words:  # ordinary names such as "Sci/Tech" have these separators too, so each item must be a class
        items = _items(name, "/+& ")
        if len(items) > 1 and items <= names:
            lists.append(name)
    return lists


def _possible_abbreviations(words: list[str]) -> list[str]:
    """Return the neighbors in a sorted list of which one begins with the other, such as "pos" and "positive"."""
    found = []
    for short, long in pairwise(words):
        if (short + long).isalpha() and long.casefold().startswith(short.casefold()):
            found += [short, long]
    return found


def _count_items(names: list[str], separators: str) -> Counter[str]:
    """Return in how many of the names each item occurs."""
    uses: Counter[str] = Counter()
    for name in names:
        uses.update(_items(name, separators))
    return uses


def _are_scores(names: list[str]) -> bool:
    numbers = [float(name.replace(",", ".")) for name in names if NUMBER.fullmatch(name)]
    return 2 * len(numbers) > len(names) and not all(number.is_integer() for number in numbers)


def _items(name: str, separators: str = ",;|") -> set[str]:
    return {item.strip() for item in re.split(f"[{separators}]", name)} - {""}


def _normalized(name: str) -> str:
    """Remove what differs between spellings of a label: case, Unicode form, invisible characters and punctuation.

    Punctuation that may carry meaning is kept: C, C++ and C# differ, and so do A, A+ and A-.
    """
    name = "".join(filter(str.isprintable, unicodedata.normalize("NFKC", name))).casefold().strip("'\"").rstrip(".")
    return re.sub(r"(?<=[^\W\d])[ _-]+(?=\w)|^\+?0*(?=\d+$)", "", name)
