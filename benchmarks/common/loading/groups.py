"""Find the column of a table that tells which samples belong together, such as the scans of one patient.

A model recognizes a patient whom it was trained on, so a held-out score is honest only if each group is on one side.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence

import numpy as np

from benchmarks.common.loading import labels, splits, tables
from benchmarks.common.wording import abridged
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.training.storage.data_record import digest

PERSON = re.compile(
    r"(patient|subject|participant|person|individual|speaker|spk|user|author|writer|reviewer|customer|client)"
    r"[-_. ]?(u?u?id|name|number|num|nr|no|code|key|hash)?",
    re.IGNORECASE,
)
OTHER_GROUP = re.compile(
    r"(lesion|case|study|series|slide|video|scene|session|group)[-_. ]?(id|name|number|no)?|.+([-_. ]u?id|(?-i:I[Dd]))",
    re.IGNORECASE,
)
MIN_GROUPS = 10  # of a column that names no person. With fewer, such as source_id, its values are categories
OPTION = "--set data_options.group_column=NAME"
TOO_FEW = (
    "no class has two groups, so none can be held out: add a validation split, or split the groups with "
    "--set data_options.group_column='\"\"'"
)


def likely(header: Iterable[str], used: Collection[str]) -> list[str]:
    """Return the columns whose names suggest groups, except for those that are `used` for something else."""
    taken = {name.strip().lower() for name in used}
    unused = [name for name in header if name.strip().lower() not in taken]
    return [name for name in unused if _names_person(name) or OTHER_GROUP.fullmatch(name.strip())]


def numbers(cells: Iterable[object]) -> np.ndarray:
    """Return uint64 [N], the same for cells with the same value, and 0 for an empty one."""
    texts = [tables.as_text(cell) for cell in cells]
    number_of = {text: _number(text) for text in set(texts)}
    return np.fromiter(map(number_of.get, texts), np.uint64)


def choose(
    columns: Mapping[str, np.ndarray], classes: Sequence[Hashable], source: object, option: str = OPTION
) -> str | None:
    """Return the column whose groups must stay together, if any. One that names persons goes before the others.

    Args:
        columns: The `numbers` [N] of each `likely` column.
        classes: The class of each of the N samples.
        source: The table, for messages.
        option: How the user names a column.

    Raises:
        DataError: If several fit, and the groups of none contain those of all the others.
    """
    fitting = [name for name, groups in columns.items() if _has_groups(groups, classes)]
    persons = list(filter(_names_person, fitting))
    fitting = persons or [name for name in fitting if len(np.unique(columns[name])) >= MIN_GROUPS]
    for name in fitting:
        if all(_contains(columns[name], columns[other]) for other in fitting):
            return name
    if fitting:
        raise DataError(
            f"{source}: samples with the same {abridged(fitting)} may belong together, and must then all be held out "
            f"or all be trained on: choose the column with {option}, or none with {_without_column(option)}"
        )
    return None


def remark(column: str, option: str = OPTION) -> str:
    """Return the line that tells the user of what `choose` has returned."""
    return f"samples with the same {column} stay on one side of the split ({_without_column(option)} turns that off)"


def held_out(digests: np.ndarray, classes: np.ndarray, groups: np.ndarray, fraction: float) -> np.ndarray:
    """Return a mask of the samples to hold out, which keeps groups together, and if possible copies too."""
    names = digests.astype(bytes)
    with_copies = splits.held_out_by_class(names, classes, (digests, groups), fraction)
    if with_copies.mean() >= fraction / 2:
        return with_copies
    # A text such as "thanks" links nearly all users
    return splits.held_out_by_class(names, classes, (groups,), fraction)


def _names_person(column: str) -> bool:
    return PERSON.fullmatch(column.strip()) is not None


def _without_column(option: str) -> str:
    return option.replace("=NAME", "='\"\"'").replace(" NAME", " ''")


def _number(text: str) -> int:
    try:
        name = labels.name_of(text, "a group", labels.MISSING)  # so that 7 and 7.0 are one
    except DataError:  # a list, such as of the authors, is a group too
        name = text
    return digest(name.encode(errors="surrogateescape")) if name else 0


def _has_groups(groups: np.ndarray, classes: Sequence[Hashable]) -> bool:
    """Return whether some samples share a value. A column that only numbers the classes does not count."""
    by_class = defaultdict(set)
    for group, name in zip(groups.tolist(), classes, strict=True):
        if group:
            by_class[name].add(group)
    known = groups[groups != 0]
    return len(np.unique(known)) < len(known) and any(len(values) > 1 for values in by_class.values())


def _contains(outer: np.ndarray, inner: np.ndarray) -> bool:
    """Return whether each group of `inner` lies within one of `outer`, as the studies of a patient do."""
    outer_of: dict[int, int] = {}
    for outer_group, inner_group in zip(outer.tolist(), inner.tolist(), strict=True):
        if inner_group in outer_of and (not outer_group or outer_of[inner_group] != outer_group):
            return False
        if inner_group:
            outer_of[inner_group] = outer_group
    return True
