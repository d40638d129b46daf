"""Read Kaldi's text tables, which have a name and a value in each line (`text`, `utt2spk`, `wav.scp`)."""

import unicodedata
from pathlib import Path

from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system import text_files


def read_table(path: Path) -> dict[str, str]:
    """Return the value of each name, in the order of the file. Raises DataError for an unreadable file or a duplicate
    name."""
    table: dict[str, str] = {}
    for number, line in enumerate(text_files.lines(path), 1):
        name, *rest = line.split(maxsplit=1) or [""]
        name = normalize_name(name)
        if name in table:
            raise DataError(f"{path}, line {number}: there is a line for {name} already")
        if name:
            table[name] = "".join(rest).strip()
    return table


def normalize_name(name: str) -> str:
    """Return a name in Unicode form NFC, so that names compare equal: macOS stores accented letters decomposed."""
    return unicodedata.normalize("NFC", name)
