"""Find the inputs of `predict` in files, folders and tables. Each is either yielded, or reported as skipped.

In a folder, earlier outputs of `predict` are skipped, and so are text files and tables next to images or recordings.
`predict` fails if no input is usable, or if a table is so damaged that the remaining rows cannot be counted.
"""

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache, partial
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.common.loading import splits, tables, unpacking
from benchmarks.common.loading.columns import Columns
from benchmarks.common.loading.ignored_files import is_ignored
from benchmarks.common.loading.listing import TABLES, Entries, Listing, walk
from benchmarks.common.trained_model import Prediction, Request
from benchmarks.common.wording import abridged
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.terminal.progress import say

SORTED_AT_ONCE = 100_000  # names of a folder. A larger one is sorted in parts, which bounds the memory
LISTS = (*TABLES, ".txt", ".lst")
NOTES = (*LISTS, ".lab", ".md", ".log", ".xml", ".yaml", ".py", ".ipynb")  # these are never images or recordings


class Sample(NamedTuple):
    """An image or a recording.

    Attributes:
        name: Its name, for the user.
        cells: Its row of a table.
        columns: Their names, by role.
    """

    path: Path
    name: str
    cells: Mapping[str, Any] = {}
    columns: Mapping[str, str] = {}


def read[Input](
    request: Request, in_file: Callable[[Path], Iterator[Input]], is_note: Callable[[Path], bool]
) -> Iterator[Input]:
    """Yield the inputs in the named files, and in all files below the named folders except for notes.

    Raises DataError if a table breaks off, since the rest of its rows can be neither named nor counted.
    """
    for path in _files(request, is_note):
        has_begun = False
        try:
            for each in in_file(path):
                has_begun = True
                yield each
        except DataError as problem:
            if has_begun:
                raise
            request.skip(str(problem))


def _files(request: Request, is_note: Callable[[Path], bool]) -> Iterator[Path]:
    for root in request.paths:
        if not root.is_dir():
            yield root
            continue
        notes = []
        found = walk(root, lambda error: request.skip(f"{error.filename} cannot be read ({error.strerror})"), _by_name)
        for name in (folder + name for folder, name in found if not is_ignored(name)):
            path = root / name
            if not os.path.isfile(path):  # reading a pipe would never end
                request.skip(f"{path} is not a file")
            elif is_note(path):
                notes.append(name)
            else:
                yield path
        if notes:
            say(f"{root}: not taken for inputs unless you name them: {abridged(notes)}")


def _by_name(entries: Entries) -> Entries:
    while some := sorted(islice(entries, SORTED_AT_ONCE), key=lambda entry: entry.name):
        yield from some


def samples(
    request: Request,
    suffixes: tuple[str, ...],
    usual: Mapping[str, Sequence[str]],
    is_known: Callable[[Path], bool] = lambda _path: False,
) -> Iterator[Sample]:
    """Yield images or recordings.

    Args:
        suffixes: Those that a table may omit.
        usual: As in `Columns`.
        is_known: Whether the caller has dealt with a file, which is then passed over in folders.
    """
    columns = Columns(usual, "", "--column NAME", {"file": request.column})
    listing_of = cache(partial(Listing, suffixes=suffixes))

    def in_file(path: Path) -> Iterator[Sample]:
        if path.name.lower().endswith(LISTS):
            return _in_table(path, columns, listing_of(path.parent), request)
        return iter([Sample(path, str(path))] if path in request.paths or not is_known(path) else [])

    return read(request, in_file, _is_note)


def _is_note(path: Path) -> bool:
    """A table in a folder is an input only if it has files inside. Those that it names are found without it."""
    if tables.reader_of(path) is not tables.arrow_rows:
        return path.name.lower().endswith(NOTES)
    try:
        return not any(tables.holds_files(path, name) for name in tables.column_names(path, ()))
    except DataError:  # it is reported when it is read
        return False


def _in_table(table: Path, columns: Columns, listing: Listing, request: Request) -> Iterator[Sample]:
    found = columns.of(table, listing)
    column = found["file"]
    scope = listing.scope(table)
    split = "test" if "submission" in table.name.lower() else splits.named_in(table.name)
    searched = [split] if split else ["train", *splits.HELD_OUT]  # each may have a file 1.jpg
    is_packed = tables.holds_files(table, column)
    if is_packed:
        others = [name for name in columns.header(table) if not tables.holds_files(table, name)]
        unpacked = enumerate(unpacking.records(table, column, others), 1)
        rows: Iterator[tuple[str, dict[str, Any]]] = ((f"{table}, row {number}", cells) for number, cells in unpacked)
    else:
        rows = tables.usable_records(table, column, request.skip)
    for place, cells in rows:
        name = tables.as_text(cells.pop(column) if is_packed else cells.get(column))
        try:
            files = {file for each in searched if name and (file := listing.locate(name, table, scope, each, ""))}
        except DataError as problem:
            request.skip(str(problem))
            continue
        if len(files) == 1:
            path = listing.root / files.pop()
            yield Sample(path, unpacking.original_name(str(path)), cells, found)
        else:
            request.skip(f"{place}: {name!r} names {' or '.join(sorted(files)) or 'no file'}")


def with_cells(prediction: Prediction, cells: Mapping[str, Any]) -> Prediction:
    """Append the cells of the input's row, such as its id. A name that is taken gets the prefix input_."""
    fields = dict(prediction.fields)
    for column, cell in cells.items():
        if not isinstance(cell, dict | list | None):
            name = f"input_{column}" if column in fields else column.strip("<>")
            fields[name] = cell if isinstance(cell, str | int | float) else tables.as_text(cell)
    return prediction._replace(fields=fields)
