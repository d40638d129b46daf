"""Read texts with class labels: rows of a table, the files in train/CLASS/, or the lines of train/CLASS.txt.

In `train/`, README files and names in capitals such as `LICENSE.txt` are left out.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import cache
from itertools import compress
from pathlib import Path
from typing import NamedTuple

import numpy as np

from benchmarks.common.loading import groups, labels, limits, splits, tables, untrained
from benchmarks.common.loading.tables import MissingColumn, are_shards
from benchmarks.common.wording import abridged, not_read, say_nothing
from benchmarks.nlp.loading import layouts
from benchmarks.nlp.loading.split_files import SplitFiles
from benchmarks.nlp.loading.texts import Text
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system import text_files
from horovod_dpsgd.training.storage.data_changes import Samples
from horovod_dpsgd.training.storage.data_record import DataRecord, Part, TrainedSamples, digest

EXPECTED = "expected is a labelled CSV, JSON Lines, parquet or fastText file, train/CLASS/*.txt or train/CLASS.txt"
# license.txt, in lower case, is a class
NOT_A_CLASS = layouts.Unwanted(re.compile(r"((?i:read.?me)|LICEN[CS]E|COPYING|CITATION|CHANGELOG)\b"))
Say = Callable[[str], None]
Row = tuple[Path, str, str, object]  # the file or class folder, the place for messages, the text and the label


class Sample(NamedTuple):
    text: str
    label: str


Parts = tuple[list[Sample], list[Sample], tuple[str, ...]]  # for training, held out, and the names of the classes


class Reader(NamedTuple):
    """Reads texts and their labels from files.

    Attributes:
        columns: Those of the text and the label.
        say: Gets remarks for the user.
        missing: Labels that mean "no label".
        uses_schemas: Whether the class indices of Parquet files are replaced by the names in their schemas.
    """

    columns: Sequence[str]
    say: Say
    missing: Collection[str] = labels.MISSING
    uses_schemas: bool = True

    def parts(self, files: SplitFiles) -> tuple[list[Sample], list[Sample]]:
        """Return the samples of the training split, and those of the held-out split if there is one."""
        train = self.part(files.train, files.folder, "train")
        schema = self.schema(files.train.paths[0])
        # Numbers without names in the training split can only be matched by number
        reader = self if schema or not are_numbers({label for _, label in train}) else self._replace(uses_schemas=False)
        return train, reader.part(files.heldout, files.folder, files.split, schema) if files.heldout else []

    def schema(self, path: Path) -> list[str]:
        return tables.class_names(path, self.columns[1]) if self.uses_schemas else []

    def part(self, part: Text, folder: Path, name: str, schema: Sequence[str] = ()) -> list[Sample]:
        """Return the samples that have both a text and a label.

        Args:
            schema: The classes of files that name none.
        """
        columns = self.columns
        say = self.say
        missing = self.missing
        schema_of = cache(self.schema)
        samples = []
        skipped = []
        sizes = Counter[Path]()
        markers = Counter[str]()
        for source, place, text, value in _rows(part, folder, name, columns):
            limits.warn_if_long(place, len(text))
            if isinstance(value, Path):  # a file or folder is never named after a missing value
                label = value.name
            elif names := schema_of(source) or schema:
                label = labels.class_name(value, names, place, missing)
            else:
                label = labels.name_of(value, place, missing)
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
            advice = "--set 'data_options.missing_labels=[]' makes them classes"
            say(f"warning: these labels count as missing: {found}; {advice}")
        return samples

    def labels_in(self, part: Text, folder: Path, name: str) -> set[str]:
        """Return the labels of a part without a remark. Files that are no labelled texts have none."""
        try:
            return {label for _, label in self._replace(say=say_nothing).part(part, folder, name)}
        except DataError:
            return set()


def are_numbers(classes: Iterable[str]) -> bool:
    return all(map(labels.INTEGER.fullmatch, classes))


def find(data: Path, split: str, reader: Reader) -> SplitFiles:
    """Return the files in a folder or table.

    Args:
        split: That to hold out.
    """
    folder, train = layouts.training_part(data, ["passages"], EXPECTED, NOT_A_CLASS, layouts.TABLES)

    def has_classes(test: Text, folder: Path) -> bool:
        return bool(reader.labels_in(test, folder, "test") & reader.labels_in(train, folder, "train"))

    split, heldout = layouts.heldout_part(folder, split, train, NOT_A_CLASS, has_classes)
    heldout = without_scores(SplitFiles(data, folder, train, heldout, split), reader.columns).heldout
    if split == "test" and not heldout:
        raise DataError(f"--data-dir {data} has no test part, which data_options.heldout asks for")
    unread = _unread(data, folder, train, heldout.paths if heldout else (), reader.columns)
    scorable = [path for path in unread if splits.named_in(path.name) in splits.HELD_OUT]
    others = [path for path in unread if path not in scorable]
    if scorable:
        reader.say(not_read(abridged(scorable), "evaluate scores a table that you pass as --data-dir"))
    if others:
        reader.say(not_read(abridged(others), layouts.READ_THEM))
    if not heldout and data.is_dir() and layouts.find(folder, "test"):
        reader.say("warning: the test part is not used; --set data_options.heldout=test evaluates on it")
    return SplitFiles(data, folder, train, heldout, split)


def without_scores(files: SplitFiles, columns: Sequence[str]) -> SplitFiles:
    """Drop a held-out split that has neither a usual name nor the training split's columns, as eval.csv with scores."""
    if not files.heldout or layouts.find(files.folder, files.split, NOT_A_CLASS):
        return files
    return files if _has(files.heldout, columns) == _has(files.train, columns) else files._replace(heldout=None)


def find_group_column(files: SplitFiles, reader: Reader, named: str | None) -> str | None:
    """Return the column whose groups stay together in the run's own split. Raises DataError if several fit.

    Args:
        named: The user's choice. "" turns groups off.
    """
    if named is not None or files.heldout:
        return named
    columns = files.train.possible_groups(reader.columns)
    if not columns:
        return None
    classes = [tables.as_text(label) for *_, label in _rows(files.train, files.folder, "train", reader.columns)]
    column = groups.choose(columns, classes, files.train.paths[0])
    if column:
        reader.say(groups.remark(column))
    return column


def load(files: SplitFiles, reader: Reader, group_column: str | None = None) -> Parts:
    """Read the files, and split them if they have no held-out split. Raises DataError for unusable data."""
    data = files.data
    say = reader.say
    train, heldout = reader.parts(files)
    if not heldout:
        say(f"there is no validation part: {splits.FRACTION:.0%} of each class are held out")
        if group_column:
            held = _held_out_groups(train, files.train, reader.columns, group_column)
        else:
            held = _held_out(train)
        heldout = [s for s in train if s.text in held]
        train = [s for s in train if s.text not in held]
    counts = Counter(label for _, label in train)
    declared = tuple(name for name in reader.schema(files.train.paths[0]) if name in counts)
    classes = declared if len(declared) == len(counts) > 1 else labels.classes(counts, data)
    unknown = {label for _, label in heldout}.difference(classes)
    if unknown:
        raise DataError(
            f"{data}: the {files.split} part has the labels {abridged(sorted(unknown))}, "
            f"but the training part only {abridged(classes)}"
        )
    if not heldout:
        problem = groups.TOO_FEW if group_column else "no class has two different texts, so none can be held out"
        raise DataError(f"{data}: {problem}")
    for warning in labels.class_warnings(counts):
        say(warning)
    return train, heldout, classes


def without_trained(
    parts: Parts, files: SplitFiles, reader: Reader, group_column: str | None, earlier: TrainedSamples
) -> Parts:
    """Return what `load` has, changed so that no text is held out that an earlier run was trained on."""
    train, heldout, classes = parts
    samples = [*train, *heldout]
    numbers = groups_of(samples, files, reader, group_column)
    fraction = None if files.heldout else splits.FRACTION
    held, remarks = untrained.hold_out(Samples.of(make_record(parts, files)), earlier, numbers, fraction)
    for remark in remarks:
        reader.say(remark)
    return list(compress(samples, ~held)), list(compress(samples, held)), classes


def without_copies(parts: Parts, files: SplitFiles, say: Say) -> Parts:
    """Leave out the training texts that are held out too. Raises DataError if that leaves a class without any."""
    train, heldout, classes = parts
    kept = unlike(train, heldout)
    lost = {label for _, label in train}.difference(label for _, label in kept)
    if lost:
        problem = f"all training texts of {abridged(sorted(lost))} are copies of held-out ones"
        raise DataError(f"{files.data}: {problem}: hold out other texts, or remove the {files.split} part")
    if len(kept) < len(train):
        say(f"left out {len(train) - len(kept):,} training texts that are copies of held-out ones")
    return kept, heldout, classes


def unlike(samples: Iterable[Sample], others: Iterable[Sample]) -> list[Sample]:
    """Return the samples whose text none of the others has. Like many tokenizers, this ignores case and spaces."""

    def plain(text: str) -> str:
        return " ".join(text.casefold().split())

    known = {plain(text) for text, _ in others}
    return [sample for sample in samples if plain(sample.text) not in known]


def groups_of(samples: Sequence[Sample], files: SplitFiles, reader: Reader, column: str | None) -> np.ndarray:
    """Return a number for the group of each sample, or 0. It is empty unless the run splits its texts by groups."""
    if files.heldout or not column:
        return np.empty(0, np.uint64)
    numbers: dict[str, list[int]] = defaultdict(list)  # a text may be in several rows
    for text, number in _texts_and_groups(files.train, reader.columns, column):
        numbers[text].append(number)
    return np.array([numbers[text].pop() if numbers[text] else 0 for text, _ in samples], np.uint64)


def make_record(parts: Parts, files: SplitFiles) -> DataRecord:
    train, heldout, classes = parts
    indices = {name: index for index, name in enumerate(classes)}

    def part(name: str, samples: list[Sample]) -> Part:
        return files.part(name, digests(text for text, _ in samples), (indices[label] for _, label in samples))

    return DataRecord(classes, part("train", train), part("heldout", heldout))


def digests(texts: Iterable[str]) -> np.ndarray:
    return np.fromiter((digest(text.encode()) for text in texts), np.uint64)


def as_recorded(record: DataRecord, found: Iterable[Sample]) -> Iterator[list[Sample]]:
    """Yield the run's training and held-out samples, in their order and with their labels, as far as they are found."""
    texts = {digest(text.encode()): text for text, _ in found}
    for part in (record.train, record.heldout):
        pairs = zip(part.digests.tolist(), part.labels.tolist(), strict=True)
        yield [Sample(texts[key], record.classes[label]) for key, label in pairs if key in texts]


def _unread(data: Path, folder: Path, train: Text, heldout: Sequence[Path], columns: Sequence[str]) -> list[Path]:
    """Return the tables beside and above the training files that are not read.

    Raises DataError if one of them could just as well be the training data: it lies in a folder above, or it has the
    same name in another format, and other texts.
    """
    first = train.paths[0]
    read = {*train.paths, *heldout}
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


def _rows(files: Text, folder: Path, part: str, columns: Sequence[str]) -> Iterator[Row]:
    """Yield the samples of a part, in whichever form it has. The part "" is all of `folder`, which may be a file."""
    names = splits.SPELLINGS.get(part, [part])
    roots = [path for base in (folder, folder / "data") for path in base.glob("*") if path.name.lower() in names]
    roots = [folder] if not part and folder.is_dir() else roots
    below = {path: path.relative_to(root).parts for root in roots for path in files.paths if path.is_relative_to(root)}
    if not below:
        _check_shards(files.paths, part)
    elif not files.reader:
        yield from _class_files(below)
        return
    try:
        for path, place, (text, label) in files.rows(columns):
            yield path, place, tables.decoded(text, place), label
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

    Args:
        below: The components of each file's path below PART.
    """
    nested = any(len(names) > 1 for names in below.values())
    for path, (first, *rest) in below.items():
        if nested:  # IMDB keeps its unlabelled reviews in unsup
            label = Path(first) if rest and first != "unsup" else None
            yield path.parents[len(rest) - 1] if rest else path, str(path), text_files.read(path), label
        else:
            label = Path(layouts.END.sub("", first))
            yield from ((path, str(path), line, label) for line in text_files.lines(path) if line.strip())


def _held_out(samples: list[Sample]) -> set[str]:
    """Return the texts to hold out: a share of each class, whatever the seed and the order."""
    by_class: dict[str, set[str]] = defaultdict(set)
    for text, label in samples:
        by_class[label].add(text)
    held: set[str] = set()
    for texts in by_class.values():
        encoded = [text.encode() for text in texts]
        held.update(encoded[index].decode() for index in splits.held_out(encoded))
    return held


def _held_out_groups(samples: list[Sample], table: Text, used: Sequence[str], column: str) -> set[str]:
    """Like `_held_out`, but keep each group of a column on one side."""
    label_of = dict(samples)
    rows = [(text, number) for text, number in _texts_and_groups(table, used, column) if text in label_of]
    texts, numbers = zip(*rows, strict=True)
    classes = np.unique([label_of[text] for text in texts], return_inverse=True)[1]
    is_held = groups.held_out(digests(texts), classes, np.array(numbers, np.uint64), splits.FRACTION)
    return set(compress(texts, is_held))


def _texts_and_groups(table: Text, used: Sequence[str], column: str) -> Iterator[tuple[str, int]]:
    texts = [tables.as_text(text) for *_, (text, _label) in table.rows(used)]
    return zip(texts, table.groups(column, used).tolist(), strict=True)
