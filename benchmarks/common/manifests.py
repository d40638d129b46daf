"""Find and read manifests: tables with a file and its label or transcript in each row."""

import os
import re
import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from benchmarks.common import splits, tables, unpacking
from benchmarks.common.columns import Columns
from benchmarks.common.listing import Listing, split_of
from benchmarks.common.wording import abridged
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.terminal.progress import bar

USUAL = re.compile(r"metadata|manifest|labels|annotations|^validated\.|\.(parquet|arrow)$", re.IGNORECASE)
# Kaggle's template has made-up labels, and `datasets` leaves copies of its rows
NOT_DATA = re.compile(r"submission|prediction|^cache-.*\.arrow$", re.IGNORECASE)


class Table(NamedTuple):
    """A manifest. split: what its name or folder says, or ""; columns: the name of each, by role."""

    path: Path
    split: str
    columns: dict[str, str]


class Rows(NamedTuple):
    """The rows of a table in one split, by column, as an object for each of a million rows would be too large.

    files: as `Listing.locate` returns them; cells: the text of each other role; missing: the rows whose file was not
    found, and is as the table names it.
    """

    table: Table
    files: list[str]
    cells: dict[str, list[str]]
    missing: set[int]


class Manifests:
    """The manifests of a data set: the `given` ones, or else those in the listing.

    tables: those that are used; problems: why others cannot be, though they look like manifests; remarks: lines for the
    user. Raises DataError if several could hold the same split; `choice` then says how to select one.
    """

    def __init__(self, listing: Listing, columns: Columns, given: Sequence[Path] | None, choice: str) -> None:
        self.listing, self.columns = listing, columns
        self.problems: list[str] = []
        self.remarks: list[str] = []
        self._read: dict[Path, dict[str, Rows]] = {}
        if given is None:
            self.tables = self._one_for_each_split(list(self._search()), choice)
        else:
            self.tables = [Table(path, self._split(path), columns.find(path, columns.header(path))) for path in given]
        if not self.tables and any(columns.chosen.values()):
            raise DataError(next(iter(self.problems), f"a column was named, but {listing.root} has no table with it"))
        self.remarks += tables.missing_shards([table.path for table in self.tables])

    def _split(self, table: Path) -> str:
        names = os.path.relpath(table, self.listing.root).split("/")
        return next(filter(None, map(splits.named_in, reversed(names))), "")

    def _search(self) -> Iterator[Table]:
        for relative in sorted(self.listing.tables):
            name = os.path.basename(relative)
            is_usual = has_usual_name(name)
            if NOT_DATA.search(name) or (relative.count("/") > 1 and not is_usual):
                continue
            path, header = self.listing.root / relative, []
            if path.suffix == ".json" and any(path.with_suffix(end).exists() for end in self.listing.suffixes):
                continue  # notes on a single file
            try:
                header = self.columns.header(path)
                yield Table(path, self._split(path), self.columns.find(path, header))
            except tables.MissingColumn as error:
                if not is_usual and not self.columns.candidates("file", header):
                    continue
                if self._split(path) == "test":
                    self.remarks.append(f"{path} has no {self.columns.target}s: it is left for prediction")
                else:
                    self.problems.append(str(error))
            except DataError as error:
                # A damaged train.csv ends the run, but JSON files and spreadsheets may hold anything
                if header or (is_usual and tables.reader_of(path) and path.suffix != ".json"):
                    raise
                if is_usual or path.suffix != ".json":
                    self.problems.append(str(error))

    def _one_for_each_split(self, found: list[Table], choice: str) -> list[Table]:
        """Return a table, or a set of shards, for each split. Common Voice's validated.tsv repeats its train.tsv."""
        by_split: dict[str, list[Table]] = defaultdict(list)
        for table in found:
            by_split[table.split].append(table)
        unsplit = by_split.pop("", [])
        if "train" not in by_split:
            by_split[""] = [table for table in unsplit if USUAL.search(table.path.name)] or unsplit
        for split, some in by_split.items():
            names, folders = [table.path.name for table in some], {table.path.parent for table in some}
            one_in_each_folder = len(folders) == len(some) and all(name.startswith("metadata.") for name in names)
            if not one_in_each_folder and not (len(folders) == 1 and tables.are_shards(names)):
                candidates = abridged([table.path for table in some])
                raise DataError(f"several tables could hold the {split or 'train'} split ({candidates}): {choice}")
        if unread := [table.path for table in unsplit if table not in by_split[""]]:
            self.remarks.append(f"not read: {abridged(unread)}")
        return [table for some in by_split.values() for table in some]

    def rows(self, split: str) -> list[Rows]:
        """Return the rows of a split, or for "" those of no split. Tables of other splits are not read."""
        needed = [table for table in self.tables if table.split in (split, "") or "split" in table.columns]
        if unread := [table for table in needed if table.path not in self._read]:
            with bar(f"reading {self.listing.root}", len(unread), "table", leave=False) as progress:
                for table in unread:
                    self._read[table.path] = self._by_split(table)
                    progress.update()
            self.listing.free_indexes()
        return [self._read[table.path][split] for table in needed if split in self._read[table.path]]

    def split_names(self) -> set[str]:
        """Return the splits that the tables have, as far as they have been read."""
        return {split for table in self.tables for split in self._read.get(table.path, [table.split])} - {""}

    def unlisted(self) -> set[str]:
        """Return the files that no table names, outside the folders of held-out splits. Empty if a table is unread."""
        if len(self._read) < len(self.tables):
            return set()
        others = self.listing.files.difference(*(rows.files for read in self._read.values() for rows in read.values()))
        return {file for file in others if split_of(file) not in splits.HELD_OUT}

    def _by_split(self, table: Table) -> dict[str, Rows]:
        # In JSON, a key such as offset may first appear after the rows that were inspected
        roles = table.columns if tables.reader_of(table.path) is not tables.json_rows else self.columns.usual
        others = {role: table.columns.get(role, role) for role in roles if role not in ("file", "split")}
        others = {role: column for role, column in others.items() if self.columns.chosen.get(role) != ""}
        by_split: dict[str, Rows] = defaultdict(lambda: Rows(table, [], {role: [] for role in others}, set()))
        scope = self.listing.scope(table.path)
        if tables.holds_files(table.path, table.columns["file"]):
            records = unpacking.records(table.path, table.columns["file"], list(table.columns.values()))
        else:
            records = tables.records(table.path, list(table.columns.values()))
        for record in records:
            name, target = _text(record.get(table.columns["file"])), _text(record.get(others[self.columns.target]))
            split = splits.canonical(_text(record.get(table.columns["split"]))) if "split" in table.columns else ""
            file = self.listing.locate(name, table.path, scope, table.split or split, target) if name else None
            rows = by_split[split or table.split or _split_by_folder(file or name, target)]
            if file is None:
                rows.missing.add(len(rows.files))
            rows.files.append(file or name)
            for role, column in others.items():
                rows.cells[role].append(sys.intern(_text(record.get(column))))
        if not by_split and table.split != "test":
            raise DataError(f"{table.path} has no rows")
        return dict(by_split)


def has_usual_name(table: str) -> bool:
    return bool(USUAL.search(table) or splits.named_in(table))


def _split_by_folder(file: str, label: str) -> str:
    """Return the split whose folder holds a file. The folder of a class named train or test does not count."""
    return split_of(file.rsplit(f"{label}/", 1)[0] if label.lower() in splits.SPLITS else file)


def _text(cell: object) -> str:
    if isinstance(cell, str):
        return cell.strip()
    if isinstance(cell, dict) and "path" in cell:  # a file, as `datasets` writes it to JSON
        return _text(cell["path"])
    return "" if cell is None else cell.decode(errors="replace") if isinstance(cell, bytes) else str(cell)
