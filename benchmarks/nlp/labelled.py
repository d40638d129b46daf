"""Read texts with class labels: rows of a table, the files in train/CLASS/, or the lines of train/CLASS.txt."""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from benchmarks.common import labels, splits
from benchmarks.common.tables import MissingColumn, are_shards, as_bytes
from benchmarks.common.wording import abridged
from benchmarks.nlp import layouts
from benchmarks.nlp.texts import Text
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system import text_files

EXPECTED = "expected is a labelled CSV, JSON Lines, parquet or fastText file, train/CLASS/*.txt or train/CLASS.txt"
NOT_A_CLASS = re.compile(r"((?i:read.?me)|LICEN[CS]E|COPYING|CITATION|CHANGELOG)\b")  # but license.txt is a class
Say = Callable[[str], None]
Row = tuple[Path, str, str, object]  # the file or class folder, the place for messages, the text and the label


class Sample(NamedTuple):
    text: str
    label: str


def load(
    data: Path, heldout_part: str, columns: Sequence[str], say: Say, missing: Collection[str] = labels.MISSING
) -> tuple[list[Sample], list[Sample], tuple[str, ...]]:
    """Return the training samples, the held-out samples and the class names. Raises DataError for unusable data.

    data: a folder or a table. columns: the names of the text and label columns. say: gets remarks for the user.
    missing: the labels that mean "no label".
    """
    folder, train_part = layouts.training_part(data, ["passages"], EXPECTED, NOT_A_CLASS, layouts.TABLES)
    other_part = layouts.find(folder, heldout_part, NOT_A_CLASS)
    if heldout_part == "test" and not other_part:
        raise DataError(f"--data-dir {data} has no test part, which data_options.heldout asks for")
    unread = _unread(data, folder, train_part, other_part.paths if other_part else (), columns)
    train = read_part(train_part, folder, "train", columns, say, missing)
    if other_part:
        heldout = read_part(other_part, folder, heldout_part, columns, say, missing)
    else:
        train, heldout = _split(train)
        say(f"there is no validation part: {splits.FRACTION:.0%} of each class are held out")
        if data.is_dir() and layouts.find(folder, "test"):
            say("the test part is not used; --set data_options.heldout=test evaluates on it")
    if unread:
        say(f"not read: {abridged(unread)}")
    counts = Counter(label for _, label in train)
    classes = labels.classes(counts, data)
    if unknown := {label for _, label in heldout}.difference(classes):
        raise DataError(
            f"{data}: the {heldout_part} part has the labels {abridged(sorted(unknown))}, "
            f"but the training part only {abridged(classes)}"
        )
    if not heldout:
        raise DataError(f"{data}: no class has two different texts, so none can be held out")
    for warning in labels.class_warnings(counts):
        say(warning)
    return train, heldout, classes


def _unread(data: Path, folder: Path, train: Text, heldout: Sequence[Path], columns: Sequence[str]) -> list[Path]:
    """Return the tables beside and above the training files that are not read.

    Raises DataError if one of them could just as well be the training data: it lies in a folder above, or it has the
    same name in another format, and other texts.
    """
    first, read = train.paths[0], {*train.paths, *heldout}
    nearby = [path for place in first.parents if place.is_relative_to(data) for path in sorted(place.iterdir())]
    unread = {text.paths[0]: text for text in layouts.each_file(nearby, layouts.TABLES) if text.paths[0] not in read}
    home = folder / "data" if first.is_relative_to(folder / "data") else folder
    for path, table in unread.items():
        is_above = path.parent in home.parents and not layouts.HELD_OUT_NAME.search(path.name)
        is_twin = layouts.END.sub("", str(path)) == layouts.END.sub("", str(first))
        if (is_above or is_twin) and _has(table, columns):
            one, other = ({row[2].strip() for row in _rows(text, folder, "train", columns)} for text in (train, table))
            if one != other:
                choice = f"pass {path} or {home if is_above else first} as --data-dir, or move one of them away"
                raise DataError(f"both {path} and {first} could be the training data: {choice}")
    return list(unread)


def _has(table: Text, columns: Sequence[str]) -> bool:
    try:
        return any(table.rows(columns))
    except DataError:  # it may be any file
        return False


def read_part(
    part: Text, folder: Path, name: str, columns: Sequence[str], say: Say, missing: Collection[str]
) -> list[Sample]:
    """Return the samples that have both a text and a label. Report the files that were read, and skipped rows."""
    samples, skipped, sizes, markers = [], [], Counter[Path](), Counter[str]()
    for source, place, text, value in _rows(part, folder, name, columns):
        # A file or folder is never named after a missing value
        label = value.name if isinstance(value, Path) else labels.name_of(value, place, missing)
        sizes[source] += 1
        if text.strip() and label:
            samples.append(Sample(text.strip(), label))
        elif text.strip() or label:
            skipped.append(place)
            if not label and isinstance(value, str) and value.strip() in missing:
                markers[value.strip()] += 1
    if not samples:
        raise DataError(f"{part.paths[0]} has no texts with labels; {EXPECTED}")
    files = [f"{path} ({size:,} {'files' if path.is_dir() else 'rows'})" for path, size in sizes.items()]
    for line in (f"{name or 'all'}: read {layouts.listed(files)}", *part.remarks):
        say(line)
    if skipped:
        say(f"warning: skipped {len(skipped):,} samples without a text or a label; the first is {skipped[0]}")
    if markers:
        found = ", ".join(f"{marker} ({count:,})" for marker, count in markers.items())
        say(f"these labels count as missing: {found}; --set 'data_options.missing_labels=[]' makes them classes")
    return samples


def _rows(files: Text, folder: Path, part: str, columns: Sequence[str]) -> Iterator[Row]:
    """Yield the samples of a part, in whichever form it has. The part "" is all of `folder`, which may be a file."""
    roots = [base / name for base in (folder, folder / "data") for name in layouts.NAMES.get(part, ())]
    roots = [folder] if not part and folder.is_dir() else roots
    below = {path: path.relative_to(root).parts for root in roots for path in files.paths if path.is_relative_to(root)}
    if not below:
        _check_shards(files.paths, part)
    elif not files.reader:
        yield from _class_files(below)
        return
    try:
        for path, place, (text, label) in files.rows(columns):
            yield path, place, as_bytes(text, place).decode(errors="replace"), label
    except MissingColumn as error:
        advice = "--set data_options.text_column=NAME --set data_options.label_column=NAME selects others"
        raise DataError(f"{error}: {advice}") from error


def _check_shards(paths: Sequence[Path], part: str) -> None:
    """Raise DataError unless the files differ only in a number: train.jsonl and train_old.jsonl are not one set."""
    names = [path.name for path in paths]
    if not are_shards(names):
        raise DataError(
            f"{paths[0].parent} holds several files that could be the {part} part ({abridged(names)}): "
            f"keep only one there, or move them into a folder {part} to read them all"
        )


def _class_files(below: dict[Path, tuple[str, ...]]) -> Iterator[Row]:
    """Yield each file in PART/CLASS/, or if there are no such folders, each line of PART/CLASS.txt.

    below: the components of each file's path below PART.
    """
    nested = any(len(names) > 1 for names in below.values())
    for path, (first, *rest) in below.items():
        if nested:  # IMDB keeps its unlabelled reviews in unsup
            label = Path(first) if rest and first != "unsup" else None
            yield path.parents[len(rest) - 1] if rest else path, str(path), text_files.read(path), label
        else:
            label = Path(layouts.END.sub("", first))
            yield from ((path, str(path), line, label) for line in text_files.lines(path) if line.strip())


def _split(samples: list[Sample]) -> tuple[list[Sample], list[Sample]]:
    """Hold out a share of each class, whatever the seed and the order. Copies of a text stay on the same side."""
    by_class: dict[str, set[str]] = defaultdict(set)
    for text, label in samples:
        by_class[label].add(text)
    held: set[str] = set()
    for texts in by_class.values():
        encoded = [text.encode() for text in texts]
        held.update(encoded[index].decode() for index in splits.held_out(encoded))
    return [s for s in samples if s.text not in held], [s for s in samples if s.text in held]
