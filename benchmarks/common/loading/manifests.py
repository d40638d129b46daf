"""Find and read manifests: tables with a file and its label or transcript in each row."""

import os
import re
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from benchmarks.common.loading import groups, side_files, splits, tables, unpacking
from benchmarks.common.loading.columns import Columns, are_predictions, resemble_predictions
from benchmarks.common.loading.listing import Listing, split_of
from benchmarks.common.loading.tables import as_text
from benchmarks.common.wording import abridged, not_read
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.terminal.progress import bar

USUAL = re.compile(r"metadata|manifest|labels|annotations|^validated\.|\.(parquet|arrow)$", re.IGNORECASE)
SUBMISSION = re.compile("submission|prediction", re.IGNORECASE)  # Kaggle's template has made-up labels
CACHE = re.compile(r"cache-.*\.arrow", re.IGNORECASE)  # `datasets` leaves copies of its rows
BITS = {"0": False, "0.0": False, "false": False, "1": True, "1.0": True, "true": True}  # in one-hot columns
MAYBE_GROUP = "maybe the group: "  # and a column's name: its role in `Rows.cells`

Headers = dict[str, list[str]]  # the names of the columns, by the relative path of the table


class Table(NamedTuple):
    """A manifest, and the columns that are read.

    Attributes:
        path: Its file.
        split: What its name or folder says, or "".
        columns: The name of each, by role.
        one_hot: A column for each class, if there is no label column. `columns` then has the first as the label.
    """

    path: Path
    split: str
    columns: dict[str, str]
    one_hot: tuple[str, ...] = ()


class Rows(NamedTuple):
    """The rows of a table in one split, by column, as an object for each of a million rows would be too large.

    Attributes:
        table: That of the rows.
        files: As `Listing.locate` returns them.
        cells: The text of each other role.
        missing: The rows whose file was not found, and is as the table names it.
        split_cells: The text of the split column, if there is one.
    """

    table: Table
    files: list[str]
    cells: dict[str, list[str]]
    missing: set[int]
    split_cells: list[str]

    def where_split(self, fits: Callable[[str], bool], root: Path) -> Rows:
        """Return the rows for which `fits` accepts what names their split: a cell, the table's path or their folder."""
        path = os.path.relpath(self.table.path, root) if self.table.split else ""
        cells = self.split_cells or [""] * len(self.files)
        kept = [row for row, file in enumerate(self.files) if fits(cells[row] or path or file.rpartition("/")[0])]
        others = {role: [column[row] for row in kept] for role, column in self.cells.items()}
        missing = {index for index, row in enumerate(kept) if row in self.missing}
        return Rows(self.table, [self.files[row] for row in kept], others, missing, [cells[row] for row in kept])


class Manifests:
    """Finds the manifests of a data set, and reads their rows.

    Args:
        listing: The files of the data set.
        columns: Those that a manifest needs.
        given: The tables that the user has named, or None to search the listing.
        choice: How the user selects a table, for messages.
        are_optional: Whether the data have labels without tables. A faulty table is then no error, and `keep_usable`
            must be called.

    Attributes:
        tables: Those that are used.
        predictions: Those that are skipped as the output of `predict`.
        problems: Why others cannot be used, though they look like manifests.
        remarks: Warnings for the user.

    Raises:
        DataError: If several tables could hold the same split.
    """

    def __init__(
        self,
        listing: Listing,
        columns: Columns,
        given: Sequence[Path] | None,
        choice: str,
        are_optional: bool = False,
    ) -> None:
        self.listing = listing
        self.columns = columns
        self.choice = choice
        self.are_optional = are_optional
        self.predictions: list[str] = []
        self.problems: list[str] = []
        self.remarks: list[str] = []
        self._read: dict[Path, dict[str, Rows]] = {}
        if given is not None:
            self.tables = [self._table(path) for path in given]
        elif are_optional:
            self.tables = self._search()
        else:
            self.tables = self._one_for_each_split(self._search())
        if not self.tables and any(columns.chosen.values()):
            raise DataError(next(iter(self.problems), f"a column was named, but {listing.root} has no table with it"))
        self.remarks += tables.missing_shards([table.path for table in self.tables])

    def _split(self, table: Path) -> str:
        names = os.path.relpath(table, self.listing.root).split("/")
        return next(filter(None, map(splits.named_in, reversed(names))), "")

    def _table(self, path: Path) -> Table:
        """Return a table with or without a header, or with one-hot columns. Raises DataError if it is no manifest."""
        try:
            return Table(path, self._split(path), self.columns.of(path, self.listing))
        except tables.MissingColumn:
            if self.columns.target != "label" or self.columns.chosen.get("label"):
                raise
            one_hot = self._one_hot_columns(path)
            if not one_hot:
                raise
        columns = self.columns._replace(chosen={**self.columns.chosen, "label": one_hot[0]})
        return Table(path, self._split(path), columns.find(path, columns.header(path)), one_hot)

    def _one_hot_columns(self, path: Path) -> tuple[str, ...]:
        """Return the columns of zeros and ones, if there are several, and most of the first rows have a one in them."""
        header = self.columns.header(path)
        files = self.columns.candidates("file", header)
        if not files:
            return ()
        rows = islice(tables.records(path, files), tables.ROWS)
        others = [name for name in header if name not in files and name not in self.columns.chosen.values()]
        bits = [{name: BITS.get(as_text(row.get(name)).lower()) for name in others} for row in rows]
        names = tuple(name for name in others if 2 * sum(row[name] is None for row in bits) < len(bits))
        labelled = sum(any(row[name] for name in names) for row in bits)
        return names if len(names) > 1 and 2 * labelled > len(bits) else ()

    def _search(self) -> list[Table]:
        """Return the manifests. Tables that may be results only count if there is nothing better."""
        likely, doubtful, results = self._by_likelihood(self._headers(self.listing.tables + self.listing.lists))
        found = list(self._manifests(likely))
        covered = {table.split or "train" for table in found}
        rivals = [name for name in doubtful if (self._split(self.listing.root / name) or "train") in covered]
        for name in rivals:
            results[name] = doubtful.pop(name)
        found += self._manifests(doubtful)
        if not (found or self.problems or self.are_optional):
            found = list(self._manifests(results))
        elif results:
            self.remarks.append(not_read(f"{abridged(list(results))}, which may hold results", self.choice))
        if self.predictions:
            self.remarks.append(not_read(f"{abridged(self.predictions)}, which predict wrote", self.choice))
        return found

    def _by_likelihood(self, headers: Iterable[tuple[str, list[str]]]) -> tuple[Headers, Headers, Headers]:
        """Sort the tables into three groups, and the output of `predict` into `predictions`.

        Returns:
            The likely manifests, those that give way to another table of their split, and those that give way to any.
        """
        likely: Headers = {}
        doubtful: Headers = {}
        results: Headers = {}
        for name, header in headers:
            may_give_way = not side_files.is_documented(name)
            is_doubtful = may_give_way and (resemble_predictions(header) or side_files.has_result_column(header))
            if are_predictions(header) and not self._has_true_targets(header):
                self.predictions.append(name)
            elif side_files.is_named_as_results(name):
                results[name] = header
            elif is_doubtful:
                doubtful[name] = header
            else:
                likely[name] = header
        return likely, doubtful, results

    def _has_true_targets(self, header: Sequence[str]) -> bool:
        """Return whether what is to be learned is in a column that `predict` does not write, such as a transcript."""
        targets = self.columns.candidates(self.columns.target, header)
        return bool(targets) and "class" not in targets

    def _headers(self, paths: Sequence[str]) -> Iterator[tuple[str, list[str]]]:
        """Yield the tables that may be manifests, with the names of their columns."""
        for relative in sorted(paths):
            name = os.path.basename(relative)
            is_usual = has_usual_name(name)
            if CACHE.fullmatch(name) or (relative.count("/") > 1 and not is_usual):
                continue
            path = self.listing.root / relative
            if SUBMISSION.search(name):
                self.remarks.append(not_read(f"{path}, which is named like predictions", self.choice))
                continue
            may_hold_anything = path.suffix.lower() in (".json", ".txt")
            if may_hold_anything and any(path.with_suffix(end).exists() for end in self.listing.suffixes):
                continue  # notes on a single file
            try:
                header = self.columns.header(path)
            except DataError as error:
                is_needed = is_usual and not self.are_optional and not side_files.is_named_as_results(relative)
                if is_needed and tables.reader_of(path) and not may_hold_anything:  # a damaged train.csv ends the run
                    raise
                if not may_hold_anything or (is_usual and path.suffix == ".json"):
                    self.problems.append(str(error))
                continue
            yield relative, header

    def _manifests(self, headers: Headers) -> Iterator[Table]:
        """Yield the tables that have the columns, and then, for the other splits, those whose cells show them."""
        covered = set[str]()
        lacking = {}
        has_numbers = any(name and name.isdecimal() for name in self.columns.chosen.values())
        for relative, header in sorted(headers.items(), key=lambda item: item[0] in self.listing.lists):
            path = self.listing.root / relative
            try:
                columns = self.columns.of(path, self.listing) if has_numbers else self.columns.find(path, header)
                table = Table(path, self._split(path), columns)
            except tables.MissingColumn as error:
                is_likely = has_usual_name(path.name) or self.columns.candidates("file", header)
                if is_likely or self._is_list(path, header):
                    lacking[path] = str(error)
            except DataError as error:
                if not self.are_optional:
                    raise
                self.problems.append(str(error))
            else:
                if path.suffix != ".txt" or not covered & {table.split, ""}:
                    covered.add(table.split)
                    yield table
        for path, problem in lacking.items():
            if self._may_guess_columns() and not covered & {self._split(path), ""}:
                try:
                    yield self._table(path)
                    continue
                except DataError as error:
                    problem = str(error)
            if path.suffix == ".txt":
                self.remarks.append(not_read(problem, self.choice))
            elif self._split(path) == "test":
                option = self.columns.option.format(self.columns.target)
                what = f"{path}, which has no {self.columns.target}s and is left for prediction"
                self.remarks.append(not_read(what, f"if it has some, name their column with {option}"))
            else:
                self.problems.append(problem)

    def _is_list(self, path: Path, header: Sequence[str]) -> bool:
        """Return whether a table seems to have no header."""
        names_a_file = any(cell.strip().lower().endswith(self.listing.suffixes) for cell in header)
        return path.suffix == ".txt" or (names_a_file and self.columns.target == "label")

    def _may_guess_columns(self) -> bool:
        return not self.are_optional

    def keep_usable(self, check: Callable[[str, list[Rows]], None]) -> None:
        """Keep the optional tables that can be read and pass `check`, which gets a split and rows or raises DataError.

        Shards are judged together, and so are tables of one name in several folders. Those for training come first.
        """
        sets: dict[tuple[str, str], list[Table]] = defaultdict(list)
        for table in sorted(self.tables, key=lambda table: table.split in splits.HELD_OUT):
            sets[table.split, tables.SHARD_NUMBER.sub("", table.path.name)].append(table)
        self.tables = []
        for (split, _), some in sets.items():
            try:
                read = {table.path: self._by_split(table) for table in some}
                check(split, [rows for by_split in read.values() for rows in by_split.values()])
            except DataError as error:
                self.problems.append(str(error))
            else:
                self.tables += some
                self._read |= read
        self.tables = self._one_for_each_split(self.tables)

    def _one_for_each_split(self, found: list[Table]) -> list[Table]:
        """Return a table, or a set of shards, for each split. Common Voice's validated.tsv repeats its train.tsv."""
        by_split: dict[str, list[Table]] = defaultdict(list)
        for table in found:
            by_split[table.split].append(table)
        unsplit = by_split.pop("", [])
        if "train" not in by_split:
            by_split[""] = [table for table in unsplit if USUAL.search(table.path.name)] or unsplit
        valid = by_split["valid"]
        by_split["valid"] = [t for t in valid if splits.spelling_in(str(t.path)) in splits.FIRST_CHOICE] or valid
        for split, some in by_split.items():
            names = [table.path.name for table in some]
            folders = {table.path.parent for table in some}
            one_in_each_folder = len(folders) == len(some) and all(name.startswith("metadata.") for name in names)
            if not one_in_each_folder and not (len(folders) == 1 and tables.are_shards(names)):
                listed = abridged([table.path for table in some])
                raise DataError(f"several tables could hold the {split or 'train'} split ({listed}): {self.choice}")
        chosen = [table for some in by_split.values() for table in some]
        unread = [table.path for table in unsplit + valid if table not in chosen]
        if unread:
            self.remarks.append(not_read(abridged(unread), self.choice))
        return chosen

    def rows(self, split: str) -> list[Rows]:
        """Return the rows of a split, or for "" those of no split. Tables of other splits are not read."""
        needed = [table for table in self.tables if table.split in (split, "") or "split" in table.columns]
        unread = [table for table in needed if table.path not in self._read]
        if unread:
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
        used = [*table.columns.values(), *table.one_hot]
        likely = groups.likely(tables.column_names(table.path, used), used)
        others |= {MAYBE_GROUP + column: column for column in likely}
        by_split: dict[str, Rows] = defaultdict(lambda: Rows(table, [], {role: [] for role in others}, set(), []))
        scope = self.listing.scope(table.path)
        tables.check_text(table.path, others[self.columns.target])
        if tables.holds_files(table.path, table.columns["file"]):
            records = unpacking.records(table.path, table.columns["file"], [*used, *likely])
        else:
            records = tables.records(table.path, list(table.columns.values()))
        for record in records:
            if table.one_hot:
                record[table.columns["label"]] = _one_hot_label(record, table)
            name = as_text(record.get(table.columns["file"]))
            target = as_text(record.get(others[self.columns.target]))
            cell = as_text(record.get(table.columns["split"])) if "split" in table.columns else ""
            split = cell and splits.canonical(cell)
            file = self.listing.locate(name, table.path, scope, table.split or split, target) if name else None
            rows = by_split[split or table.split or _split_by_folder(file or name, target)]
            if file is None:
                rows.missing.add(len(rows.files))
            rows.files.append(file or name)
            if "split" in table.columns:
                rows.split_cells.append(sys.intern(cell))
            for role, column in others.items():
                rows.cells[role].append(sys.intern(as_text(record.get(column))))
        if not by_split and table.split != "test":
            raise DataError(f"{table.path} has no rows")
        return dict(by_split)


def likely_groups(parts: Sequence[Rows]) -> dict[str, list[str]]:
    """Return the cells of all these rows in each column whose name suggests groups. A table may lack one."""
    roles = dict.fromkeys(role for rows in parts for role in rows.cells if role.startswith(MAYBE_GROUP))
    columns: dict[str, list[str]] = defaultdict(list)
    for role in roles:
        for rows in parts:
            columns[role.removeprefix(MAYBE_GROUP)] += rows.cells.get(role) or [""] * len(rows.files)
    return dict(columns)


def has_usual_name(table: str) -> bool:
    return bool(USUAL.search(table) or splits.named_in(table))


def _one_hot_label(record: dict[str, object], table: Table) -> str:
    """Return the column that has a one, or "" if none has."""
    bits = {name.strip(): BITS.get(as_text(record.get(name)).lower() or "0") for name in table.one_hot}
    names = [name for name, bit in bits.items() if bit is not False]
    if len(names) > 1 or None in bits.values():
        has = "several labels" if len(names) > 1 else "a label that is neither 0 nor 1"
        file = as_text(record.get(table.columns["file"]))
        raise DataError(f"{table.path}: {file} has {has} ({abridged(names)}), but a sample must have exactly one class")
    return "".join(names)


def _split_by_folder(file: str, label: str) -> str:
    """Return the split whose folder holds a file. The folder of a class named train or test does not count."""
    return split_of(file.rsplit(f"{label}/", 1)[0] if label.lower() in splits.SPLITS else file)
