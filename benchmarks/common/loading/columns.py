"""Decide which columns of a manifest hold the file, the label and so on: by name, by number or by content.

A table without a header is read if exactly one column names the files, and the label or text is unambiguous. If several
columns spell the same transcript differently, the one with the fewest digits is used.
"""

import os
import re
from collections.abc import Callable, Mapping, Sequence
from difflib import SequenceMatcher
from itertools import zip_longest
from pathlib import Path
from statistics import mean
from typing import NamedTuple

from benchmarks.common.loading import delimited, tables
from benchmarks.common.loading.listing import Listing
from benchmarks.common.loading.unpacking import MAX_NAME
from benchmarks.common.wording import abridged
from horovod_dpsgd.errors import DataError

FILE_NAMES = "file_name file path file_path file_names file_paths fname"
SPLIT_NAMES = ("split", "set subset partition")
PREDICTED = (  # the columns that `predict` writes. Further classes, and the columns of its input, may follow
    ["file", "class", "probability"],
    ["text", "input", "class", "probability"],
    ["file", "phones"],
    ["file", "recognized_text"],  # not "text", which is the column of a manifest
    ["input", "prompt", "text", "finish_reason"],
)
SIMILAR = 0.5  # share of equal characters above which two texts are spellings of one


class Columns(NamedTuple):
    """The columns that a program reads.

    Attributes:
        usual: For each role ("file", "split" and others), groups of equally likely names, the likeliest group first.
        target: The role of what is learned, or "".
        option: How users name the column of a role, with {} for the role.
        chosen: The names or numbers that they gave, by role. "" turns a column off.
    """

    usual: Mapping[str, Sequence[str]]
    target: str
    option: str
    chosen: Mapping[str, str | None]

    def of(self, table: Path, listing: Listing) -> dict[str, str]:
        """Like `find`, but the table may lack a header. The column of the files is then found by the `listing`."""
        if tables.reader_of(table) not in (tables.csv_rows, None):
            return self.find(table, self.header(table))
        if any(name and name.isdecimal() for name in self.chosen.values()):
            return self._without_header(table, listing) or self.find(table, self.header(table))
        try:
            return self.find(table, self.header(table))
        except DataError:
            found = self._without_header(table, listing)
            if found:
                return found
            raise

    def _without_header(self, table: Path, listing: Listing) -> dict[str, str]:
        """Return the columns by their contents, or none if the table has a header or names no files."""
        layout, rows = delimited.without_header(table)
        cells = dict(zip(layout.names, zip_longest(*rows, fillvalue=""), strict=False))
        chosen = {role: name and tables.name_of(name, layout.names) for role, name in self.chosen.items()}
        free = [name for name in cells if name not in chosen.values() and any(cells[name])]
        files = [name for name in cells if name == chosen.get("file")]
        files = files or [name for name in free if _name_files(cells[name], table, listing)]
        # The labels 0 and 1 also fit the files 0.jpg and 1.jpg
        files = [name for name in files if cells[name][-1].strip().lower().endswith(listing.suffixes)] or files
        is_of_pandas = [*filter(None, rows[0])][:2] == ["0", "1"]
        if not files or is_of_pandas or not _begin_with_a_file(cells[files[0]], table, listing):
            return {}
        others = [name for name in free if name not in files]
        if self.target == "text":
            others = _transcripts({name: cells[name] for name in others})
        for role, fitting in {"file": files, self.target: others}.items():
            if role and not chosen.get(role):
                if len(fitting) != 1:
                    option = self.option.format(role).replace("NAME", "NUMBER")
                    problem = f"{len(fitting) or 'none'} of its columns could be the {role}"
                    raise tables.MissingColumn(f"{table} has no header, and {problem}: choose with {option}, from 1")
                chosen[role] = fitting[0]
        return self._replace(chosen=chosen).find(table, layout.names)

    def header(self, table: Path) -> list[str]:
        """Return the names of all columns of a table. Raises DataError if it cannot be read."""
        usual = [name for groups in self.usual.values() for group in groups for name in group.split()]
        spellings = [name.replace("_", space) for name in usual for space in ("_", " ", "")]
        named = [name for name in self.chosen.values() if name and not name.isdecimal()]
        return tables.column_names(table, [*spellings, *named])

    def candidates(self, role: str, header: Sequence[str]) -> list[str]:
        """Return the columns that fit a role best."""
        chosen = self.chosen.get(role)
        if chosen and tables.name_of(chosen, header) in header:
            return [tables.name_of(chosen, header)]
        groups = [group.split() for group in self.usual[role]] if chosen is None else [[chosen]]
        for group in groups:
            found = [name for name in header if _plain(name) and _plain(name) in map(_plain, group)]
            if found:
                return found
        return []

    def find(self, table: Path, header: Sequence[str]) -> dict[str, str]:
        """Return the column of each role that has one. Raises DataError for several, and if a needed one is missing."""
        found = {role: self.candidates(role, header) for role in self.usual}
        for role, names in found.items():
            option = self.option.format(role)
            if not names and (role in ("file", self.target) or self.chosen.get(role)):
                has = f"only {abridged(header, 12)[:200]}" if header else "nor any other"
                raise tables.MissingColumn(
                    f"{table} has no {self.chosen.get(role) or role} column, {has}: "
                    f"name it in the first line, or with {option}"
                )
        for role, names in found.items():
            if len(names) > 1:
                option = self.option.format(role)
                raise DataError(f"{table}: the {role} column could be {' or '.join(names)}: choose with {option}")
        return {role: names[0] for role, names in found.items() if names}


def are_predictions(header: Sequence[str]) -> bool:
    """Return whether these columns have the form in which `predict` writes its output."""
    return any(list(header[: len(names)]) == names for names in PREDICTED)


def resemble_predictions(header: Sequence[str]) -> bool:
    """Return whether the columns that `predict` writes are among these, in any order."""
    return any(set(names) <= set(header) for names in PREDICTED)


def holds_predictions(path: Path, are_results: Callable[[Sequence[str]], bool] = are_predictions) -> bool:
    """Like `are_predictions`, for any file. Only its beginning is read, since a corpus may have thousands."""
    if path.suffix.lower() not in (".csv", ".json", ".jsonl") or not os.access(path, os.R_OK):
        return False
    with path.open(encoding="utf-8", errors="surrogateescape") as file:  # any file, and only names are compared
        first = file.read(2**18).removeprefix("[\n").partition("\n")[0]
    if path.suffix.lower() == ".csv":
        return are_results(first.split(","))
    return are_results(re.findall(r'"(\w+)": ', first))


def _name_files(cells: Sequence[str], table: Path, listing: Listing) -> bool:
    """Return whether most cells name files. Without suffixes they must also differ, or they may be labels."""
    scope = listing.scope(table)
    names = {cell.strip() for cell in cells} - {""}
    found = 0
    for name in names:
        try:
            found += len(name.encode()) <= MAX_NAME and bool(listing.locate(name, table, scope, "", ""))
        except DataError:  # it fits several files, between which its label may decide
            found += 1
    return 2 * found > len(names if cells[-1].lower().endswith(listing.suffixes) else cells)


def _begin_with_a_file(cells: Sequence[str], table: Path, listing: Listing) -> bool:
    """Return whether a column of files has no title. Its first file may be lost, but is then named like others."""
    first, *others = (re.sub(r"\d+", "0", cell.strip().lower()) for cell in cells)
    return first.endswith(listing.suffixes) or first in others or _name_files(cells[:1], table, listing)


def _transcripts(cells: Mapping[str, Sequence[str]]) -> list[str]:
    """Return the columns with words. If all spell the same sentences, return the one with the fewest digits."""
    texts = {name: [cell.lower() for cell in column] for name, column in cells.items()}
    names = [name for name in reversed(texts) if any(map(str.isalpha, "".join(texts[name])))]
    names.sort(key=lambda name: sum(map(str.isdigit, "".join(texts[name]))))
    for name in names[1:]:
        pairs = zip(texts[names[0]], texts[name], strict=True)
        if mean(SequenceMatcher(None, *pair).ratio() for pair in pairs) < SIMILAR:
            return names
    return names[:1]


def _plain(name: str) -> str:
    return re.sub(r"[\s_-]", "", name).lower()
