"""Read texts with class labels: rows of a table, the files in train/CLASS/, or the lines of train/CLASS.txt."""

from __future__ import annotations

import re
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from benchmarks.nlp import layouts
from benchmarks.nlp.texts import MissingColumn, Table, Text, as_bytes
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system import text_files

HELD_OUT = 0.1  # of each class, if there is no validation part
INTEGER = re.compile(r"(-?\d+)([.,]0+)?")  # pandas writes 1.0 in a column with gaps
EXPECTED = "a CSV, JSON Lines or parquet file with texts and labels, train/CLASS/*.txt or train/CLASS.txt"
Say = Callable[[str], None]


class Sample(NamedTuple):
    text: str
    label: str


def load(
    data: Path, heldout_part: str, columns: Sequence[str], say: Say
) -> tuple[list[Sample], list[Sample], tuple[str, ...]]:
    """Return the training samples, the held-out samples and the class names. Raises DataError for unusable data.

    data: a folder or a table. columns: the names of the text and label columns. say: gets remarks for the user.
    """
    folder, train_part, other_part = _parts(data, heldout_part)
    train = _samples(train_part, folder, "train", columns, say)
    if other_part:
        heldout = _samples(other_part, folder, heldout_part, columns, say)
    else:
        train, heldout = _split(train)
        say(f"there is no validation part: {HELD_OUT:.0%} of each class are held out")
        if data.is_dir() and layouts.find(folder, "test"):
            say("the test part is not used; --set data_options.heldout=test evaluates on it")
    classes = _classes(train, data)
    if unknown := {label for _, label in heldout}.difference(classes):
        raise DataError(
            f"{data}: the {heldout_part} part has the labels {layouts.abridged(sorted(unknown))}, "
            f"but the training part only {layouts.abridged(classes)}"
        )
    if not heldout:
        raise DataError(f"{data}: no class has two different texts, so none can be held out")
    return train, heldout, classes


def _parts(data: Path, heldout: str) -> tuple[Path, layouts.Part, layouts.Part | None]:
    """Return the folder of the data, the training part, and the held-out part if there is one."""
    if not data.exists():
        raise DataError(f"--data-dir {data} does not exist")
    folder, train = (data.is_dir() and layouts.home(data, ("passages",))) or (data, layouts.only_table(data))
    if not train:
        found = f"holds {layouts.contents(data)}" if data.is_dir() else "is no table"
        raise DataError(f"--data-dir {data} {found}; expected is {EXPECTED}. Of several files, name one train")
    other = layouts.find(folder, heldout)
    if heldout == "test" and not other:
        raise DataError(f"--data-dir {data} has no test part, which data_options.heldout asks for")
    return folder, train, other


def _samples(part: layouts.Part, folder: Path, name: str, columns: Sequence[str], say: Say) -> list[Sample]:
    """Return the samples that have both a text and a label, and report the others."""
    files, samples, skipped = part.text, [], []
    rows = _rows(files, columns) if isinstance(files, Table) else _files(files, folder, name)
    for place, text, label in rows:
        if text.strip() and label:
            samples.append(Sample(text.strip(), label))
        elif text.strip() or label:
            skipped.append(place)
    if not samples:
        raise DataError(f"{files.paths[0]} has no texts with labels; expected is {EXPECTED}")
    for line in part.remarks:
        say(line)
    if skipped:
        say(f"warning: skipped {len(skipped):,} samples without a text or a label; the first is {skipped[0]}")
    return samples


def _rows(table: Table, columns: Sequence[str]) -> Iterator[tuple[str, str, str]]:
    try:
        for path in table.paths:
            for place, (text, label) in table.rows(path, columns):
                where = f"{path}, {place}"
                yield where, as_bytes(text, path, place).decode(errors="replace"), _label(label, where)
    except MissingColumn as error:
        way_out = "--set data_options.text_column=NAME --set data_options.label_column=NAME selects others"
        raise DataError(f"{error}: {way_out}") from error


def _label(value: object, place: str) -> str:
    """Return a label's name, the same in all formats; "" if it is missing."""
    if isinstance(value, list | dict):
        raise DataError(f"{place}: the label is {repr(value)[:40]}, but each text must have exactly one class")
    name = value.decode(errors="replace") if isinstance(value, bytes) else "" if value is None else str(value)
    name = "" if name.strip().lower() == "nan" else " ".join(name.split())
    if integer := INTEGER.fullmatch(name):
        return integer[1]
    return name.lower() if name.lower() in ("true", "false") else name


def _files(files: Text, folder: Path, part: str) -> Iterator[tuple[str, str, str]]:
    """Yield each file in PART/CLASS/, or if there are no such folders, each line of PART/CLASS.txt."""
    roots = [base / name for base in (folder, folder / "data") for name in layouts.NAMES[part]]
    below = {path: path.relative_to(root).parts for root in roots for path in files.paths if path.is_relative_to(root)}
    nested = any(len(names) > 1 for names in below.values())
    for path, (first, *rest) in below.items():
        if nested:  # IMDB keeps its unlabelled reviews in unsup
            yield str(path), text_files.read(path), first if rest and first != "unsup" else ""
        else:
            label = layouts.END.sub("", first)
            yield from ((str(path), line, label) for line in text_files.lines(path) if line.strip())


def _split(samples: list[Sample]) -> tuple[list[Sample], list[Sample]]:
    """Hold out a share of each class, whatever the seed and the order. Copies of a text stay on the same side."""
    by_class: dict[str, set[str]] = defaultdict(set)
    for text, label in samples:
        by_class[label].add(text)
    held: set[str] = set()
    for texts in by_class.values():
        shuffled = sorted(texts, key=lambda text: (zlib.crc32(text.encode()), text))
        held.update(shuffled[: max(round(HELD_OUT * len(texts)), len(texts) > 1)])
    return [s for s in samples if s.text not in held], [s for s in samples if s.text in held]


def _classes(samples: list[Sample], data: Path) -> tuple[str, ...]:
    """Return the labels in order: integers by value, so that the labels 0 to K-1 are their own class indices."""
    names = sorted({label for _, label in samples})
    if len(names) < 2 or len(names) > max(10, len(samples) // 2):
        raise DataError(
            f"{data}: {len(samples):,} training texts have {len(names):,} different labels "
            f"({layouts.abridged([name[:20] for name in names])}), but two or more classes of several texts are needed"
        )
    spelt: dict[str, str] = {}
    for name in names:
        if spelt.setdefault(name.casefold(), name) != name:
            raise DataError(f"{data}: the labels {spelt[name.casefold()]} and {name} differ only in case: use one")
    return tuple(sorted(names, key=int) if all(name.removeprefix("-").isdecimal() for name in names) else names)
