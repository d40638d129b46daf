"""Read Kaldi's text tables, which have a name and a value in each line (`text`, `utt2spk`, `wav.scp`)."""

import os
import unicodedata
from functools import cache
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


def resolve_path(file: str, folder: Path) -> Path:
    """Return the path of a file that a table in `folder` names.

    It may be relative to that folder, to the working directory, as in Kaldi, or to a folder above, as in corpora whose
    parts share the folder of the recordings.
    """
    plain = file.replace("\\", "/")  # from Windows
    forms = (unicodedata.normalize(form, plain) for form in ("NFC", "NFD"))  # the table's may not be that of the disk
    for form in dict.fromkeys((file, *forms)):
        for place in [""] if os.path.isabs(form) else _search_folders(folder, os.getcwd()):
            if os.path.exists(path := os.path.join(place, form)):  # Path objects are slow for a million lines
                return Path(path)
    return folder / file


@cache
def _search_folders(folder: Path, working_directory: str) -> list[str]:
    return [str(folder), "", *map(str, Path(working_directory, folder).parents)]


one_form, located = normalize_name, resolve_path  # their released names
