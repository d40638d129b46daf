"""Find the header, the separator and the quoting of a CSV or TSV file, and split its lines into rows.

Byte order marks, title lines above the header, and line breaks in quoted fields are accepted. A TSV file may quote its
fields as CSV does, or not at all. A row with too many fields or an unclosed quote is an error.

`csv.reader` splits the rows, but must be told their form. The suffix does not tell it: spreadsheets write semicolons
into .csv files, and pandas quotes the texts of a .tsv file, while Common Voice does not. A wrong form can give other
texts without any error.
"""

import csv
import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from itertools import islice, product
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system import text_files

SEPARATORS = ",;\t|"
RARE_IN_TEXTS = "\t|"  # files with these separators often do not quote their texts
ABOVE_HEADER = 20  # lines at most, such as a title
INSPECTED = 100  # rows of a table without a header
UNNAMED = re.compile(r"<\d+>")  # the names that the columns of such a table get
NAME = re.compile(r"([^\W\d][\w.-]*)?")
LONGEST_HEADER = 2**20  # characters. Splitting a huge row at each separator would take many times its memory
# A line of a list: a number, a file's name, which may have spaces, or a word; and then the rest
SPACED = re.compile(r"(\d+(?=\s+\S+$)|.+?\.[a-zA-Z]\w{1,3}|\S*)(?:\s+|$)(.*)")
Skip = Callable[[str], None]  # is given a line that names a row, and says why it cannot be read


class Layout(NamedTuple):
    """The form of a CSV or TSV file.

    Attributes:
        top: The line number of the header, or 0 if there is none.
        separator: The character between the fields.
        names: Those of the columns.
    """

    top: int
    separator: str
    names: list[str]


def refuse(problem: str) -> NoReturn:
    raise DataError(problem)


def layout_for(path: Path, columns: Sequence[str]) -> Layout:
    """Return the layout in which the file has these columns. If they are given by number, it may have no header."""
    if columns and all(map(UNNAMED.fullmatch, columns)):
        return without_header(path)[0]
    if columns and all(map(str.isdecimal, columns)):
        layout, (first, *others) = without_header(path)
        if all(0 < int(column) <= len(layout.names) for column in columns):
            return _with_header(path, first) if _is_header(first, others, columns) else layout
    return _with_header(path, columns)


def without_header(path: Path) -> tuple[Layout, list[list[str]]]:
    """Return the layout in which the first line is a row too, and the first rows."""
    lines = list(islice(filter(str.strip, text_files.lines(path)), INSPECTED)) or [""]
    for separator in f"{RARE_IN_TEXTS};, ":
        first = [_split(line, separator, strict=True) for line in lines]
        ((width, count),) = Counter(map(len, first)).most_common(1)
        if width > 1 and 2 * count > len(lines):
            break
    return Layout(0, separator, [f"<{number + 1}>" for number in range(width)]), first


def _is_header(first: list[str], others: list[list[str]], columns: Sequence[str]) -> bool:
    """Return whether the first row names the columns: by numbers, as pandas does, or by words that no row repeats."""
    names = [cell.strip() for cell in first]
    if not all(name.isdecimal() or NAME.fullmatch(name) for name in names):
        return False
    if any(map(str.isdecimal, names)):
        return set(columns) <= set(names) or all(map(str.isdecimal, filter(None, names)))
    return not any(name and name == cell for row in others for name, cell in zip(first, row, strict=False))


def _with_header(path: Path, columns: Sequence[str]) -> Layout:
    """Find the header: the first line that has the columns. It shows the separator.

    If no line has the columns, return the likeliest header, so that the error names its columns and not a title.
    """
    lines = [*islice(text_files.lines(path), ABOVE_HEADER), "", ""]
    candidates = [
        (number, separator, _split(line[:LONGEST_HEADER], separator))
        for (number, line), separator in product(enumerate(lines[:-1], 1), SEPARATORS)
    ]
    wanted = {column.strip().lower() for column in columns}
    shapes = Counter((separator, len(names)) for _, separator, names in candidates if len(names) > 1)

    def likelihood(candidate: tuple[int, str, list[str]]) -> tuple[int, ...]:
        number, separator, names = candidate
        matches = len(wanted.intersection(name.strip().lower() for name in names))
        if matches == len(wanted):
            return (matches,)
        # A title is narrower than the rows, or padded with empty fields, or followed by an empty line
        is_full = sum(map(bool, names)) > 1 and bool(lines[number].strip(SEPARATORS))
        return matches, is_full, shapes[separator, len(names)]

    top, separator, header = max(candidates, key=likelihood)
    below = [line for line in lines[top:] if line.strip()]
    used = [mark for mark in SEPARATORS if below and all(mark in line for line in below)]
    if len(header) > 1 and used and separator not in used and '"' not in below[0]:  # quoted texts may span lines
        raise DataError(f"{path}, line {top}: the header is separated by {separator!r}, but the rows by {used[-1]!r}")
    return Layout(top, separator, header)


def _split(line: str, separator: str, strict: bool = False) -> list[str]:
    """Return the fields of a single line. If `strict`, quotation marks that do not enclose a field are text."""
    if separator == " ":
        first, rest = SPACED.findall(line.strip())[0]
        return [first, *(rest.split() if all(map(str.isdecimal, rest.split())) else [rest])]
    csv.field_size_limit(2**31 - 1)
    try:
        return next(csv.reader([line], delimiter=separator, strict=strict))
    except csv.Error:
        return line.split(separator)


def rows(path: Path, layout: Layout, skip: Skip) -> Iterator[tuple[int, list[str]]]:
    """Yield the line number and the fields of each row. `skip` is told of each damaged line.

    Raises DataError for a damaged row of several lines, since a stray quotation mark may have drawn in other rows.
    """
    top, separator, names = layout
    last = top  # the number of the last line that was read

    def lines() -> Iterator[str]:
        nonlocal last
        for line in islice(text_files.lines(path), top, None):
            last += 1
            yield f"{line}\n"

    reader = _reader(lines(), separator, quoted=separator not in RARE_IN_TEXTS or _is_quoted(path, layout))
    while True:
        number = last + 1
        try:
            row = next(reader, None)
            if row is None:
                return
            if "".join(row[len(names) :]).strip():
                raise csv.Error(f"{len(row)} fields, but {len(names)} in the {'header' if top else 'other rows'}")
        except csv.Error as error:
            advice = f"put texts that contain {separator!r} or quotes in double quotes, and double the quotes in them"
            report = skip if last == number else refuse
            report(f"{path}, line {number}: {error}: {advice} (in R, use write.csv, not write.table)")
            continue
        if row != names and "".join(row).strip():  # files that were concatenated repeat the header
            yield number, row
        elif len(row) == len(names) == 1 and skip is not refuse:  # pandas writes "" for a missing value
            skip(f"{path}, line {number} is empty, or repeats the header")


def _reader(lines: Iterator[str], separator: str, quoted: bool) -> Iterator[list[str]]:
    if separator == " ":
        return (_split(line, separator) for line in lines)
    quoting: Any = csv.QUOTE_MINIMAL if quoted else csv.QUOTE_NONE
    return csv.reader(lines, delimiter=separator, quoting=quoting, skipinitialspace=True, strict=True)


def _is_quoted(path: Path, layout: Layout) -> bool:
    """Return whether a TSV file quotes as CSV does. Many do not, and their texts may begin with a quotation mark.

    A quoted field with a tab and a line break is either one text, or several rows between two stray quotation marks.
    It is the latter if the lines with these marks look like the others: as wide, and with labels that others have too.
    """
    top = layout.top
    separator = layout.separator
    width = len(layout.names)

    def read(quoted: bool) -> Iterator[list[str]]:
        return _reader((f"{line}\n" for line in islice(text_files.lines(path), top, None)), separator, quoted)

    if top and next(islice(text_files.lines(path), top - 1, None)).startswith('"'):
        return True
    try:
        if not sum(separator in field and "\n" in field for row in read(quoted=True) for field in row):
            return True
    except csv.Error:
        return False
    marked = list(filter(_has_stray_quote, read(quoted=False)))
    if any(len(row) != width for row in marked):
        return True
    unseen = [set(column) for column in zip(*marked, strict=True)]
    others = 0
    for row in read(quoted=False):
        if len(row) == width and not _has_stray_quote(row):
            others += 1
            for values, value in zip(unseen, row, strict=False):
                values.discard(value)
    return others > 0 and all(unseen)


def _has_stray_quote(row: list[str]) -> bool:
    return any(field.count('"') % 2 for field in row)
