"""Recognize the splits of a data set by their names, and choose a held-out part if it has none."""

import re
import zlib
from collections.abc import Iterable, Sequence
from functools import lru_cache
from pathlib import Path

from benchmarks.common.wording import abridged
from horovod_dpsgd.errors import DataError

SPELLINGS = {
    "train": ("train", "training"),
    "valid": ("val", "valid", "validation", "dev", "eval", "heldout", "holdout"),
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
    return next((SPLITS[match[1].lower()] for name in path.split("/") if (match := FOLDER.fullmatch(name))), "")


def canonical(name: str) -> str:
    """Return "train", "valid" or "test" for any of their spellings, and another name in lower case."""
    return of_folder(name.strip()) or name.strip().lower()


def folder_of(split: str, folders: Iterable[Path]) -> Path | None:
    """Return the folder of a split: train rather than train_extra. Raises DataError if several fit equally well."""
    fitting = {path.name: path for path in folders if split in (named_in(path.name), path.name.lower())}
    if exact := [name for name in SPELLINGS.get(split, ()) if name in fitting]:
        return fitting[exact[0]]
    best = [path for name, path in fitting.items() if name.lower() in SPLITS] or list(fitting.values())
    if len(best) > 1:
        raise DataError(f"several folders could be the {split} split ({abridged(best)}): name one of them {split}")
    return best[0] if best else None


def held_out(names: Sequence[bytes], fraction: float = FRACTION) -> list[int]:
    """Return the indices of the names to hold out: that fraction of them, but at least one, and never all.

    The choice depends on neither the seed, the host nor the order. Adding or removing a name moves at most one other.
    """
    shuffled = sorted(range(len(names)), key=lambda index: (zlib.crc32(names[index]), names[index]))
    return shuffled[: min(max(round(fraction * len(names)), 1), len(names) - 1)]
