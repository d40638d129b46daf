"""Decide which columns of a manifest hold the file, the label and so on: by their usual names, or by an option."""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from benchmarks.common import tables
from benchmarks.common.wording import abridged
from horovod_dpsgd.errors import DataError

FILE_NAMES = "file_name file path file_path file_names file_paths fname"
SPLIT_NAMES = ("split", "set subset partition")


class Columns(NamedTuple):
    """The columns that a program reads.

    usual: for each role ("file", "split" and others), groups of equally likely names, the likeliest group first.
    target: the role of what is learned. option: how users name the column of a role, with {} for the role.
    chosen: the names that they gave, by role; "" turns a column off.
    """

    usual: Mapping[str, Sequence[str]]
    target: str
    option: str
    chosen: Mapping[str, str | None]

    def header(self, table: Path) -> list[str]:
        """Return the names of all columns of a table. Raises DataError if it cannot be read."""
        usual = [name for groups in self.usual.values() for group in groups for name in group.split()]
        spellings = [name.replace("_", space) for name in usual for space in ("_", " ", "")]
        return tables.column_names(table, [*spellings, *filter(None, self.chosen.values())])

    def candidates(self, role: str, header: Sequence[str]) -> list[str]:
        """Return the columns that fit a role best."""
        chosen = self.chosen.get(role)
        if chosen and chosen in header:
            return [chosen]
        for group in map(str.split, self.usual[role]) if chosen is None else [[chosen]]:
            if found := [name for name in header if _plain(name) and _plain(name) in map(_plain, group)]:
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


def _plain(name: str) -> str:
    return re.sub(r"[\s_-]", "", name).lower()
