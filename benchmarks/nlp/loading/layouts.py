"""Find the files of a text's training, validation and test part in a folder, in the layouts that `corpora` names.

If no file has a usual name, other names of splits such as `eval` are accepted, provided that this is the file's whole
name and that it has the format of the training text. Of `holdout` and `test`, the latter is held out. The text may be
in a subfolder if there is no other text.

Lists of URLs, README files and copies of the text are skipped and reported. Shards of two uploads in one folder
(`-of-00001` and `-of-00002`) are refused, because each set has the whole text. A file of numbers or single letters gets
a warning. If `train.txt.raw` lies beside it, as for enwik8 and text8, that file is read instead.
"""

import filecmp
import json
import os
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import islice, product
from pathlib import Path
from typing import NamedTuple

from benchmarks.common.loading import splits
from benchmarks.common.loading.columns import are_predictions, holds_predictions
from benchmarks.common.loading.ignored_files import is_ignored
from benchmarks.common.loading.labels import DOCUMENTATION
from benchmarks.common.loading.tables import READERS, Reader, csv_rows, missing_shards
from benchmarks.common.wording import abridged, not_read
from benchmarks.nlp.loading.texts import Text
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system import text_files

# These names come first, also inside longer ones. The others of `splits.SPELLINGS` count only as a whole name
NAMES = {"train": ("train",), "valid": ("valid", "validation", "val", "dev"), "test": ("test",)}
HELD_OUT_NAME = re.compile(rf"(?<![a-z])({'|'.join(NAMES['valid'])}|test)(?![a-z])", re.IGNORECASE)
SINGLE = ("wiki.{}.tokens", "wiki.{}.raw", "{}.txt", "{}.txt.gz")
KINDS: dict[str, Reader | None] = {  # by suffix; suffixes are never mixed, as the files may hold the same text
    **{end: reader for end, reader in READERS.items() if reader is not csv_rows},
    ".txt": None,
    ".txt.gz": None,
    **READERS,
}
TABLES = list(READERS)
ANY_NAME = (".parquet", ".jsonl", ".jsonl.gz")  # train*SUFFIX is data, unlike train_args.json or train_ids.txt
END = re.compile(rf"({'|'.join(map(re.escape, KINDS))})$", re.IGNORECASE)
NUMBERED = r"([-_.]?\d+(-of-\d+)?(-[\da-f]+)?)?"  # an optional shard number, as in c4-train.00000-of-01024
COPY = re.compile(r"( \(\d+\)| - copy( \(\d+\))?| copy( \d+)?)(?=\.)", re.IGNORECASE)  # names of second downloads
ADDRESS = re.compile(r"(\S+\s+)?((\w+://|www\.)\S+|\S*/\S+\.\w{2,5})(\s+\S+)?")  # a URL or a file path
NUMBERS = re.compile(r"[-\d.,;\[\]]+")
INSPECTED = 100  # lines read to detect files that hold only URLs, paths or numbers
MAX_CHARACTERS = 2_000  # inspected per line
LEVELS = 4  # of folders: the hub's cache, a data set in it, its snapshot, a configuration
LISTED = 20  # names in the list of the files that a run has read
READ_THEM = "to train on several files, move them into a folder train, or pass a single one as --data-dir"
LEFT_OUT = {  # why files are left out of a part, and what changes that
    "which are not part of the text": "to use one, pass it as --data-dir",
    "which predict wrote": "to use one, pass it as --data-dir, or rename its first column",
    "copies of others": "to count one twice, rename it",
}

CanScore = Callable[[Text, Path], bool]  # whether a split in this folder has labels


class Unwanted(NamedTuple):
    """The files that are about the data, and not part of them.

    Attributes:
        names: Matches the names of such text files.
        are_results: Tells such a table by its columns.
    """

    names: re.Pattern[str] = DOCUMENTATION
    are_results: Callable[[Sequence[str]], bool] = are_predictions


USUALLY_UNWANTED = Unwanted()


def training_part(
    data: Path,
    names: Sequence[str],
    expected: str,
    about: Unwanted = USUALLY_UNWANTED,
    preferred: Collection[str] = KINDS,
) -> tuple[Path, Text]:
    """Return the folder of the data, and the files named train in it. Otherwise, return the only file with data.

    Args:
        names, about: As in `_home`.
        expected: For the DataError if there is neither.
        preferred: The suffixes of data files.
    """
    if not data.exists():
        raise DataError(f"--data-dir {data} does not exist; {expected}")
    home = _home(data, names, about)
    if home:
        return home
    any_data = about._replace(names=DOCUMENTATION)
    parts = (find(data, part, any_data) for part in splits.HELD_OUT)
    held_out = {path for text in parts if text for path in text.paths}
    files = [path for path in _entries(data) or [data] if path.is_file() and path not in held_out]
    texts = each_file(files, preferred) or [Text((path,)) for path in files]
    texts = [text for text in texts if data.is_file() or text.reader or not DOCUMENTATION.match(text.paths[0].name)]
    results = []
    if len(texts) > 1:
        results = [text.paths[0] for text in texts if _is_result(text.paths[0], about)]
        texts = [text for text in texts if text.paths[0] not in results]
    if len(texts) != 1:
        train = named(data, splits.SPELLINGS["train"], about)
        if train:
            return data, train
        choice = "Of several files, name one train (as train.csv or train.txt), or pass it as --data-dir"
        raise DataError(f"--data-dir {data} holds no text to train on, but {contents(data)}: {expected}. {choice}")
    if results:
        return data, replace(texts[0], remarks=(_left_out(results, "which predict wrote"),))
    return data, texts[0]


def heldout_part(
    folder: Path,
    split: str,
    train: Text | None,
    about: Unwanted = USUALLY_UNWANTED,
    can_score: CanScore | None = None,
) -> tuple[str, Text | None]:
    """Return the name and the files of the split to hold out. That is the test split if the other is a holdout.

    Args:
        folder: That of the splits.
        split: "valid" or "test".
        train: The training text, if there is one.
        about: As in `find`.
        can_score: Tells whether a test split has what a score needs. By default it has.
    """
    usual = find(folder, split, about)
    if usual:
        return split, usual
    other = named(folder, splits.SPELLINGS[split], about, train)
    if other and other == named(folder, splits.LAST_CHOICE, about, train):
        test = find(folder, "test", about)
        if test and (can_score is None or can_score(test, folder)):
            advice = "the test split comes first. Rename it valid, or pass it to evaluate as --data-dir"
            return "test", replace(test, remarks=(*test.remarks, not_read(listed(other.paths), advice)))
    return split, other


def scored_part(
    data: Path,
    names: Sequence[str],
    split: str | None,
    about: Unwanted = USUALLY_UNWANTED,
    can_score: CanScore | None = None,
) -> tuple[Path, str, Text]:
    """Return the folder, the name and the files of a split.

    The default is the first of valid, test and train that exists, or else all files, whose name is "".

    Args:
        names, about: As in `_home`.
        can_score: As in `heldout_part`.
    """
    # Folders below that of the training split may hold other data sets
    folder, train = _home(data, names, about) or (data, None)
    if not split:
        part, text = heldout_part(folder, "valid", train, about, can_score=can_score)
        if text:
            return folder, part, text
    for name in [split] if split else ("valid", "test", "train"):
        part = splits.SPLITS.get(name, name)
        usual = find(folder, part, about) if part in NAMES else None
        # As typed, since a folder may have both val and dev
        if split and (text := named(folder, [split], about)) and not (usual and _is_called(usual, folder, split)):
            return folder, part, text
        text = usual or named(folder, splits.SPELLINGS.get(part, ()), about, like=train)
        if text:
            return folder, part, text
        if not train and part in NAMES and (home := _home(data, names, about, part)):
            return home[0], part, home[1]
    if split and splits.named_in(data.name) != splits.SPLITS.get(split):
        advice = "give the file to score as --data-dir. Without either option, the run's held-out part is scored"
        raise DataError(f"{data} has no {split} split: leave --split out, and {advice}")
    if data.is_file():
        return data, "", (each_file([data], KINDS) or [Text((data,))])[0]
    kinds = [text for end, paths in _by_suffix(_below(data)).items() if (text := _checked(paths, KINDS[end], about))]
    if len(kinds) != 1:
        found = abridged([text.paths[0].name for text in kinds]) or contents(data)
        raise DataError(f"{data} must hold text files or tables of one format, but has {found}: name a single file")
    return data, "", kinds[0]


def _is_called(text: Text, folder: Path, name: str) -> bool:
    return name in re.findall("[a-z]+", os.path.relpath(text.paths[0], folder).lower())


def _home(data_dir: Path, names: Sequence[str], about: Unwanted, split: str = "train") -> tuple[Path, Text] | None:
    """Return the folder that holds the files of a split, and these files.

    Each level below `data_dir` is searched in turn, folders called one of `names` first.

    Data sets of the hub lie some folders deep: HUB/datasets--OWNER--NAME/snapshots/COMMIT/CONFIGURATION in its cache,
    and DIR/CONFIGURATION after a download to DIR. Raises DataError if several folders hold a text.

    Args:
        about: As in `find`.
    """
    level = [data_dir]
    for _ in range(LEVELS):
        for inner in (folder / name for name in names for folder in level):
            if inner.is_dir() and (part := find(inner, split, about)):
                return inner, part
        texts = [(folder, part) for folder in level if (part := find(folder, split, about))]
        if len(texts) > 1:
            inside = abridged([folder.relative_to(data_dir) for folder, _ in texts])
            raise DataError(f"--data-dir {data_dir} holds several texts: give the folder of one of them ({inside})")
        if texts:
            return texts[0]
        level = [inner for folder in level for inner in _folders(folder)]
    return None


def title(folder: Path, data_dir: Path) -> str:
    """Return the name of a text in `folder`, below or at `data_dir`, without what the hub's cache adds to it."""
    root = data_dir.resolve()
    above = root.parent.parent.parent if root.parent.name == "snapshots" else root.parent
    parts = [*root.relative_to(above).parts, *folder.relative_to(data_dir).parts]
    if "snapshots" in parts:
        del parts[parts.index("snapshots") : parts.index("snapshots") + 2]
    return "/".join(part.removeprefix("datasets--").replace("--", "/") for part in parts)


def contents(folder: Path) -> str:
    """Return the names of what is in a folder, for a message."""
    return abridged([entry.name for entry in _entries(folder)]) or "nothing"


def find(folder: Path, part: str, about: Unwanted = USUALLY_UNWANTED) -> Text | None:
    """Return a part of the text in this folder, or in a folder data in it.

    Raises DataError if the files may be those of several texts, or of one text several times.

    Args:
        about: The files to leave out.
    """
    files = {base: [path for path in _entries(base) if path.is_file()] for base in (folder, folder / "data")}
    places = list(product(files, NAMES[part]))
    for base, name in places:
        for pattern in SINGLE:
            path = base / pattern.format(name)
            if path.is_file() and not is_url_list(path):
                return _single(path)
        beside = _by_suffix(path for path in files[base] if path.name.startswith(name))
        below = _by_suffix(_below(base / name))
        for end, reader in KINDS.items():
            prefixed = beside[end] if end in ANY_NAME else ()
            text = _checked(prefixed, reader, about) or _checked(below[end], reader, about)
            if text:
                return text
    for base, name in places:
        for end, paths in _by_suffix(files[base]).items():
            text = _checked(_containing(base, paths, name, end), KINDS[end], about)
            if text:
                return text
    return None


def named(
    folder: Path,
    names: Sequence[str],
    about: Unwanted = USUALLY_UNWANTED,
    like: Text | None = None,
) -> Text | None:
    """Like `find`, for the file, shards or folder with the first of these names, in any case.

    Args:
        like: The training text. A file of another kind, such as eval.txt beside train.csv, is then not a split.
    """
    for base, name in product((folder, folder / "data"), names):
        form = re.compile(rf"{re.escape(name)}(-\d+-of-[-\w]+)?", re.IGNORECASE)
        places = [path for path in _entries(base) if form.fullmatch(END.sub("", path.name))]
        files = [file for place in places for file in (_below(place) if place.is_dir() else [place])]
        for end, paths in _by_suffix(files).items():
            is_alike = not like or (like.paths[0].name.lower().endswith(end) and like.paths[0] not in paths)
            if is_alike and (text := _checked(paths, KINDS[end], about)):
                return text
    return None


def unread(folder: Path, parts: Sequence[Text]) -> list[Path]:
    """Return the files beside those of these parts that have their suffix, and that no remark or split accounts for."""
    read = {path for text in parts for path in text.paths}
    remarks = " ".join(line for text in parts for line in text.remarks)
    suffix = END.search(parts[0].paths[0].name)
    others = [text.paths[0] for text in each_file(_entries(folder), [suffix[0].lower()])] if suffix else []
    others = [path for path in others if path not in read and path.name not in remarks]
    return [path for path in others if not HELD_OUT_NAME.search(path.name) and not DOCUMENTATION.match(path.name)]


def each_file(paths: Iterable[Path], ends: Collection[str]) -> list[Text]:
    """Return a text for each file that has one of these suffixes."""
    groups = _by_suffix(path for path in paths if path.is_file() and not is_ignored(path.name))
    return [Text((_resolve_link(path),), KINDS[end]) for end in ends for path in groups[end]]


def _single(path: Path) -> Text:
    """Return the part in one file. The usual scripts for enwik8 and text8 encode it, and keep the text in NAME.raw."""
    text = Text((_resolve_link(path),))
    raw = path.with_name(f"{path.name}.raw")
    if raw.is_file() and (code := encoded_as(text)):
        return Text(
            (_resolve_link(raw),),
            remarks=(
                f"warning: {path} holds {code}, not text: {raw.name} is used; --data-dir {path} reads the former",
            ),
        )
    return text


def encoded_as(text: Text) -> str | None:
    """Return "numbers" or "single letters" if the text begins with only those, and None for ordinary text."""
    words = " ".join(_first_lines(text)).split()
    if words and all(map(NUMBERS.fullmatch, words)):
        return "numbers"
    return "single letters" if len(words) > INSPECTED and all(len(word) == 1 for word in words) else None


def _first_lines(text: Text) -> list[str]:
    try:
        return [line[:MAX_CHARACTERS] for part in islice(text.parts(), INSPECTED) if (line := part.text.strip())]
    except DataError:  # it is reported when the text is read
        return []


def _by_suffix(files: Iterable[Path]) -> dict[str, list[Path]]:
    """Group the files by their suffix in `KINDS`, keeping their order."""
    by_suffix: dict[str, list[Path]] = {end: [] for end in KINDS}
    for path in files:
        match = END.search(path.name)
        if match:
            by_suffix[match[0].lower()].append(path)
    return by_suffix


def _containing(folder: Path, files: Iterable[Path], name: str, end: str) -> list[Path]:
    """Return the files with the part in the middle of their names: ptb.train.txt, c4-train.00000-of-01024.json.gz."""
    form = re.compile(rf"(|.*[^a-z\d]){name}{NUMBERED}{re.escape(end)}", re.IGNORECASE)
    texts: dict[str, list[Path]] = defaultdict(list)
    for path in files:
        match = form.fullmatch(COPY.sub("", path.name))
        if match:
            texts[match[1]].append(path)
    if len(texts) > 1:
        firsts = abridged([paths[0].name for paths in texts.values()])
        raise DataError(f"{folder} holds several texts ({firsts}): move one of them to a folder of its own")
    return next(iter(texts.values()), [])


def _checked(paths: Iterable[Path], reader: Reader | None, about: Unwanted) -> Text | None:
    """Return the part without the files that are not its text. Raises DataError for files of two uploads."""
    left_out: dict[str, list[Path]] = defaultdict(list)
    kept = []
    for path in sorted(paths, key=lambda path: path.parts):  # comparing paths themselves takes ten times as long
        if not reader and (about.names.match(path.name) or is_url_list(path)):
            left_out["which are not part of the text"].append(path)
        elif reader and _is_result(path, about):
            left_out["which predict wrote"].append(path)
        elif _is_copy(path):
            left_out["copies of others"].append(path)
        else:
            kept.append(path)
    if not kept:
        return None
    remarks = [_left_out(some, why) for why, some in left_out.items()]
    return Text(tuple(map(_resolve_link, kept)), reader, (*remarks, *missing_shards(kept)))


def _left_out(paths: Sequence[Path], why: str) -> str:
    return f"warning: {paths[0].parent}: left out {abridged([path.name for path in paths])}, {why}; {LEFT_OUT[why]}"


def _is_result(path: Path, about: Unwanted) -> bool:
    """Return whether `predict` wrote this file. Under the plain name of a split, it is meant as data."""
    return END.sub("", path.name).lower() not in splits.SPLITS and holds_predictions(path, about.are_results)


def _is_copy(path: Path) -> bool:
    """Return whether this is a second download or a copy of a file beside it, as "train (1).jsonl" is."""
    if not COPY.search(path.name):
        return False
    original = path.with_name(COPY.sub("", path.name))
    return original.is_file() and filecmp.cmp(original, path, shallow=False)


def is_url_list(path: Path) -> bool:
    """Return whether a file is a list of URLs or paths, such as the sources of the texts next to it."""
    with path.open("rb") as file:
        if b"/" not in file.read(MAX_CHARACTERS):  # a quick answer for a hundred thousand small files
            return False
    lines = _first_lines(Text((path,)))
    return bool(lines) and all(map(ADDRESS.fullmatch, lines))


def _resolve_link(path: Path) -> Path:
    """Resolve a symlink of the hub's cache that has become a text file holding its target. Return other paths as is.

    git, zip and file systems without symlinks make such copies.
    """
    if "snapshots" not in path.parts or path.is_symlink():
        return path
    with path.open("rb") as file:
        begin = file.read(MAX_CHARACTERS)
    target = path.parent / os.fsdecode(begin) if begin.startswith(b"../") and b"\0" not in begin else path
    return target if target.is_file() else path


# ---- folders ----


def _entries(folder: Path) -> list[Path]:
    return sorted(path for path in folder.iterdir() if not is_ignored(path.name)) if folder.is_dir() else []


def _folders(folder: Path) -> list[Path]:
    """Return the folders in a folder that may hold a text. In the hub's cache that is the current snapshot."""
    snapshots = folder / "snapshots"
    newest = folder / "refs" / "main"
    if snapshots.is_dir():
        current = snapshots / newest.read_text().strip() if newest.is_file() else snapshots
        return [current] if current != snapshots and current.is_dir() else _folders(snapshots)
    parts = {name for names in NAMES.values() for name in names}
    return [path for path in _entries(folder) if path.name not in parts and path.is_dir()]


def _below(folder: Path) -> Iterator[Path]:
    """Yield the files at any depth, each folder once, though links may lead to it again."""
    seen = set()
    for place, inner, names in os.walk(folder, followlinks=True):
        inner[:] = sorted(name for name in inner if not is_ignored(name))
        real = os.path.realpath(place)
        if real in seen:
            inner.clear()
            continue
        seen.add(real)
        names = _saved(Path(place)) if "state.json" in names else names
        yield from (Path(place, name) for name in names if not is_ignored(name))


def _saved(folder: Path) -> list[str]:
    """Return the files that `save_to_disk` lists in state.json. `map` leaves cache files with the same rows there."""
    path = folder / "state.json"
    try:
        return [file["filename"] for file in json.loads(text_files.read(path))["_data_files"]]
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise DataError(f"{path} is damaged, the list of the Arrow files beside it") from error


def listed(files: Sequence[object]) -> str:
    """Return the files that a run has read, for a message."""
    return abridged(files, LISTED)
