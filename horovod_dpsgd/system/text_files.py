"""Read text files that users provide, in the common encodings.

They may be UTF-8, or UTF-16 or UTF-32 with a byte-order mark, and may be compressed by gzip. Lines may end as on Unix,
Windows or old Macs, and at nothing else: form feeds, U+0085 and U+2028 are part of a line. The result has "\\n" for
every line end, and no byte-order marks, not even those that `cat` leaves in the middle of joined files.
"""

import codecs
import gzip
import re
import zlib
from collections.abc import Iterable, Iterator
from functools import partial
from io import IncrementalNewlineDecoder
from itertools import chain
from pathlib import Path

from horovod_dpsgd.errors import DataError

PIECE = 2**20  # bytes read at a time
MARK = "\ufeff"
GZIP = b"\x1f\x8b"
LFS_POINTER = b"version https://git-lfs.github.com/spec/"  # what a clone without Git LFS has in place of a large file
PACKED = {  # the magic number of each format, and the program that unpacks it
    b"BZh": "bunzip2",
    b"\xfd7zXZ\0": "unxz",
    b"\x28\xb5\x2f\xfd": "unzstd",
    b"PK\3\4": "unzip",
    b"7z\xbc\xaf": "7z x",
}
UTF_8 = "utf-8"
# A signed number as in -1, -3,7, +1.5e-3 or -5 %, or bare signs, which some tables have as labels
PLAIN_NUMBER = re.compile(r" *([-+][.,]?\d[\d.,]*(e[-+]?\d+)? ?%?|[-+]+) *", re.ASCII | re.IGNORECASE)
SHOWN = 20  # characters that an error message shows before bytes that are not text
MARKS = {  # UTF-32 comes first: one of its marks begins like one of UTF-16's
    codecs.BOM_UTF32_LE: "utf-32-le",
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
}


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
    encoding = UTF_8
    decoder = None
    line = 1
    tail = ""
    line_ends = IncrementalNewlineDecoder(None, translate=True)
    for chunk in chain(filter(None, chunks), [b""]):
        if decoder is None:
            if chunk.startswith(LFS_POINTER):
                raise DataError(f"{path} is a pointer of Git LFS, not the file itself: git lfs pull downloads it")
            if path.suffix.lower() in (".xlsx", ".xls", ".ods") and b"\0" in chunk:
                raise DataError(f"{path} is a spreadsheet: save it as CSV in UTF-8")
            tool = next((tool for mark, tool in PACKED.items() if chunk.startswith(mark)), None)
            if tool:
                raise DataError(f"{path} is compressed: unpack it first, with {tool}")
            encoding = next((name for mark, name in MARKS.items() if chunk.startswith(mark)), UTF_8)
            decoder = codecs.getincrementaldecoder(encoding)()
        wrong = b""
        try:
            text = line_ends.decode(decoder.decode(chunk, final=not chunk), final=not chunk)
        except UnicodeDecodeError as error:
            text = line_ends.decode(error.object[: error.start].decode(encoding), final=True)
            wrong = error.object[error.start : error.end]
        if "\0" in text:
            text = text.partition("\0")[0]
            wrong = b"\0"
        line += text.count("\n")
        text = text.replace(MARK, "")
        if wrong:
            raise _not_text(path, line, tail + text, wrong, encoding, chunk)
        tail = text[-SHOWN:]
        if text:
            yield text


def spreadsheet_text(text: str) -> str:
    """Return text for a cell of a CSV or TSV file, after an apostrophe if a spreadsheet would run it as a formula."""
    if PLAIN_NUMBER.fullmatch(text):
        return text
    is_formula = text.startswith(("\t", "\r")) or text.lstrip().startswith(("=", "+", "-", "@"))
    return f"'{text}" if is_formula else text


def _not_text(path: Path, line: int, before: str, wrong: bytes, encoding: str, chunk: bytes) -> DataError:
    """Return the error for bytes that are not text.

    Args:
        before: The text before these bytes.
        chunk: What is near them in the file.
    """
    shown = before.rpartition("\n")[2][-SHOWN:] + "".join(f"\\x{byte:02x}" for byte in wrong)
    if encoding != UTF_8:
        advice = "it is damaged"
    elif bytes(4) in chunk:  # no encoding has so many in a row
        advice = "it is damaged: NULs have taken the place of text, as after a power failure"
    elif b"\0" in chunk:
        advice = "it has NULs, as UTF-16 without a byte-order mark; save it as UTF-8"
    else:
        advice = "save it as UTF-8, for example with iconv -f ENCODING -t UTF-8 (western Windows: CP1252)"
    return DataError(f'{path} is not {encoding.upper()} text in line {line}, at "{shown}": {advice}')
