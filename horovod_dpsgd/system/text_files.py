"""Read text files that users provide.

They may be UTF-8, or UTF-16 with a byte-order mark, and may be compressed by gzip. Lines may end as on Unix,
Windows or old Macs, and at nothing else: form feeds, U+0085 and U+2028 are part of a line. The result has "\\n" for
every line end, and no byte-order marks, not even those that `cat` leaves in the middle of joined files.
"""

import gzip
import re
import zlib
from collections.abc import Iterable, Iterator
from functools import partial
from io import IncrementalNewlineDecoder
from itertools import chain
from pathlib import Path

import webencodings

from horovod_dpsgd.errors import DataError

PIECE = 2**20  # bytes read at a time
MARK = "\ufeff"
GZIP = b"\x1f\x8b"
LFS_POINTER = "version https://git-lfs.github.com/spec/"  # what a clone without Git LFS has in place of a large file
# A signed number as in -1, -3,7, +1.5e-3 or -5 %, or bare signs, which some tables have as labels
PLAIN_NUMBER = re.compile(r" *([-+][.,]?\d[\d.,]*(e[-+]?\d+)? ?%?|[-+]+) *", re.ASCII | re.IGNORECASE)
SHOWN = 20  # characters that an error message shows before bytes that are not text
REMEDY = (
    "save it as UTF-8, for example with iconv -f ENCODING -t UTF-8 (western Windows: CP1252). "
    "Unpack an archive first, and save a spreadsheet as CSV"
)


def read(path: Path) -> str:
    """Return the whole text. Raises DataError as `pieces` does."""
    return "".join(pieces(path))


def lines(path: Path) -> Iterator[str]:
    """Yield the lines, without their ends and otherwise unchanged. Raises DataError as `pieces` does."""
    begun: list[str] = []
    for piece in pieces(path):
        first, *others = piece.split("\n")
        begun.append(first)
        if others:
            yield "".join(begun)
            yield from others[:-1]
            begun = [others[-1]]
    last = "".join(begun)
    if last:
        yield last


def pieces(path: Path) -> Iterator[str]:
    """Yield the text in pieces of up to `PIECE` characters, cut anywhere, so that long lines take little memory.

    Raises DataError for a file that cannot be read, and, with the line number, for bytes that are not text.
    """
    try:
        with path.open("rb") as file:
            compressed = file.peek(len(GZIP)).startswith(GZIP)
            take = gzip.GzipFile(fileobj=file).read if compressed else file.read
            yield from decoded(path, iter(partial(take, PIECE), b""))
    except (OSError, EOFError, zlib.error) as error:
        raise DataError(f"{path} cannot be read: {getattr(error, 'strerror', None) or error}") from error


def decoded(path: Path, chunks: Iterable[bytes]) -> Iterator[str]:
    """Yield the text of each chunk, read from `path`. Raises DataError for bytes that are not text."""
    decoder = webencodings.IncrementalDecoder("utf-8", errors="strict")  # unless a byte-order mark names UTF-16
    line_ends = IncrementalNewlineDecoder(None, translate=True)
    line = 1
    for chunk in chain(filter(None, chunks), [b""]):
        try:
            text = line_ends.decode(decoder.decode(chunk, final=not chunk), final=not chunk)
        except UnicodeDecodeError as error:
            before = line_ends.decode(error.object[: error.start].decode(error.encoding), final=True)
            raise _not_text(path, line, before, error.object[error.start : error.end], error.encoding) from error
        if "\0" in text:  # valid UTF-8, but the file is damaged, or is UTF-16 without a mark
            raise _not_text(path, line, text.partition("\0")[0], b"\0", "utf-8")
        if line == 1 and text.startswith(LFS_POINTER):
            raise DataError(f"{path} is a pointer of Git LFS, not the file itself: git lfs pull downloads it")
        line += text.count("\n")
        text = text.replace(MARK, "")
        if text:
            yield text


def spreadsheet_text(text: str) -> str:
    """Return text for a cell of a CSV or TSV file, after an apostrophe if a spreadsheet would run it as a formula."""
    if PLAIN_NUMBER.fullmatch(text):
        return text
    is_formula = text.startswith(("\t", "\r")) or text.lstrip().startswith(("=", "+", "-", "@"))
    return f"'{text}" if is_formula else text


def _not_text(path: Path, line: int, before: str, wrong: bytes, encoding: str) -> DataError:
    """Return the error for bytes that are not text.

    Args:
        before: The text before these bytes, which begins in this `line`.
    """
    line += before.count("\n")
    shown = before.rpartition("\n")[2][-SHOWN:] + "".join(f"\\x{byte:02x}" for byte in wrong)
    place = f'in line {line}, at "{shown}"'
    return DataError(f"{path} is not {encoding.upper()} text {place}: unless it is damaged, {REMEDY}")
