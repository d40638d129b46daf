"""Recognize the splits of a data set by their names, and choose a held-out part if it has none."""

import re
import zlib
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from functools import lru_cache
from pathlib import Path

import numpy as np

from benchmarks.common.wording import abridged
from horovod_dpsgd.errors import DataError

# The names of the validation split, in the order in which they are chosen
FIRST_CHOICE = ("val", "valid", "validation")
SECOND_CHOICE = ("dev", "eval")
LAST_CHOICE = ("heldout", "holdout")
SPELLINGS = {
    "train": ("train", "training"),
    "valid": (*FIRST_CHOICE, *SECOND_CHOICE, *LAST_CHOICE),
    "test": ("test", "testing"),
}
SPLITS = {spelling: split for split, spellings in SPELLINGS.items() for spelling in spellings}
HELD_OUT = ("valid", "test")  # the first of these that has labels is the held-out part
FRACTION = 0.1  # is held out if neither has
WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+")
FOLDER = re.compile(rf"({'|'.join(SPLITS)})[-_ ]?(set|data|images?|imgs?|audio|wavs?|clips|\d+)?", re.IGNORECASE)


@lru_cache
def named_in(name: str) -> str:
    """Return the split in a name such as Training, seg_test or trainLabels.csv. Return "" for none, or several."""
    found = {of_folder(word) for word in WORD.findall(name)} - {""}
    return found.pop() if len(found) == 1 else ""


@lru_cache(maxsize=2**16)
def of_folder(path: str) -> str:
    """Return the split of the first folder in a path with a name like train or test_images, but not test_tube."""
    return SPLITS.get(_first_spelling(path.split("/")), "")


@lru_cache(maxsize=2**16)
def spelling_in(name: str) -> str:
    """Return how a name or path spells its split: "dev" for lists/DevSet.csv. Return "" if it names none."""
    return _first_spelling(reversed(WORD.findall(name)))


def _first_spelling(names: Iterable[str]) -> str:
    for name in names:
        match = FOLDER.fullmatch(name)
        if match:
            return match[1].lower()
    return ""


def canonical(name: str) -> str:
    """Return "train", "valid" or "test" for any of their spellings, and another name in lower case."""
    return of_folder(name.strip()) or name.strip().lower()


def folder_of(split: str, folders: Iterable[Path]) -> Path | None:
    """Return the folder of a split: train rather than train_extra. Raises DataError if several fit equally well."""
    fitting = {path.name: path for path in folders if split in (named_in(path.name), path.name.lower())}
    exact = [name for name in SPELLINGS.get(split, ()) if name in fitting]
    if exact:
        return fitting[exact[0]]
    best = [path for name, path in fitting.items() if name.lower() in SPLITS] or list(fitting.values())
    if len(best) > 1:
        raise DataError(f"several folders could be the {split} split ({abridged(best)}): name one of them {split}")
    return best[0] if best else None


def held_out(names: Sequence[bytes], fraction: float = FRACTION) -> list[int]:
    """Return the indices of the names to hold out: that fraction of them, but at least one, and never all.

    The choice depends on neither the seed, the host nor the order. Adding or removing a name moves at most one other.
    """
    return _shuffled(names)[: _share(len(names), fraction)]


def held_out_by_class(
    names: np.ndarray,
    labels: np.ndarray,
    keys: Sequence[np.ndarray] = (),
    fraction: float = FRACTION,
    excluded: np.ndarray | None = None,
) -> np.ndarray:
    """Return a mask of the samples to hold out: about that fraction of each class, and never a whole class.

    Args:
        names: Bytes [N], which decide as in `held_out`.
        labels: The class indices [N].
        keys: Integer arrays [N], such as digests or patients. Samples with the same value in any of them stay on the
            same side, unless the value is 0.
        fraction: The share to hold out.
        excluded: A mask [N] of samples that must not be held out. It must cover whole groups.
    """
    sizes = np.bincount(labels)
    leaders = _leaders(names, keys)
    members: dict[int, Counter[int]] = defaultdict(Counter)  # of each group of several samples, by class
    for sample in np.flatnonzero(np.bincount(leaders)[leaders] > 1):
        members[leaders[sample]][labels[sample]] += 1
    by_class = np.split(leaders[np.argsort(labels, kind="stable")], sizes.cumsum())
    is_held = np.zeros(len(names), bool)
    taken = Counter[int]()

    def take(leader: int, label: int, limit: int) -> None:
        group = members.get(leader) or {label: 1}
        leaves_some = all(taken[each] + count < sizes[each] for each, count in group.items())
        if not is_held[leader] and group[label] <= limit and leaves_some:
            is_held[leader] = True
            taken.update(group)

    for label in np.argsort(sizes, kind="stable").tolist():  # rare classes have the fewest groups to choose from
        groups = np.unique(by_class[label])
        if excluded is not None:
            groups = groups[~excluded[groups]]
        wanted = _share(int(sizes[label]), fraction)
        groups = groups[_shuffled(names[groups].tolist())]
        for leader in groups.tolist():
            if taken[label] >= wanted:
                break
            take(leader, label, limit=2 * (wanted - taken[label]))  # a larger group would miss the share by more
        if not taken[label]:
            for leader in sorted(groups.tolist(), key=lambda leader: members[leader].total()):
                take(leader, label, limit=0 if taken[label] else int(sizes[label]))
    return is_held[leaders]


def _leaders(names: np.ndarray, keys: Sequence[np.ndarray]) -> np.ndarray:
    """Return for each sample the one with the first name among all that the keys link it to, directly or not."""
    if not keys:
        return np.arange(len(names))
    by_name = np.argsort(names, kind="stable")
    # Both are in the order of the names
    first = np.arange(len(names))
    before = np.arange(0)
    links = [(key != 0, np.unique(key[key != 0], return_inverse=True)[1]) for key in (key[by_name] for key in keys)]
    while not np.array_equal(first, before):
        before = first.copy()
        for has_value, values in links:
            lowest = np.full(len(names), len(names))
            np.minimum.at(lowest, values, first[has_value])
            first[has_value] = lowest[values]
        first = first[first]
    return by_name[first][np.argsort(by_name)]


def _shuffled(names: Sequence[bytes]) -> list[int]:
    return sorted(range(len(names)), key=lambda index: (zlib.crc32(names[index]), names[index]))


def _share(samples: int, fraction: float) -> int:
    return min(max(round(fraction * samples), 1), samples - 1)
