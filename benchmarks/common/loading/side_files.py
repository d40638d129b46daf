"""Tell data from what people and programs leave beside them, such as notes, results and runs."""

import os
import re
from collections.abc import Sequence

from benchmarks.common.loading import splits

_SPLIT = f"({'|'.join(splits.SPLITS)})"
_MANIFEST = "(metadata|manifest|labels|annotations)"
_RESULT = "(results?|predictions?|preds?|predicted|errors|mistakes|misclassified|outputs)"
DOCUMENTED_TABLE = re.compile(
    rf"({_MANIFEST}|{_SPLIT}([-_ ]?({_MANIFEST}|set|data))?|{_MANIFEST}[-_ ]?{_SPLIT})(-\d+-of-\d+(-[\da-f]+)?)?"
    r"\.(?!txt)\w+(\.gz|\.zst)?",
    re.IGNORECASE,
)
RESULT_TABLE = re.compile(rf"(?<![a-z])({_RESULT}|wrong|notes|logs?|history|metrics|scores)(?![a-z])", re.IGNORECASE)
RESULT_COLUMN = re.compile(r"(?<![a-z])pred(icted|iction)?s?(?![a-z])", re.IGNORECASE)
_VERSION = r"([-_ ]?v?\d+)?"
# These folders are never classes, whereas the next two kinds may be
TOOL_FOLDER = re.compile(rf"({_SPLIT}[-_ ]{_RESULT}|wandb|mlruns|lightning_logs){_VERSION}", re.IGNORECASE)
RESULT_FOLDER = re.compile(rf"(results|predictions|misclassified|outputs|checkpoints){_VERSION}", re.IGNORECASE)
NOTES_FOLDER = re.compile("notes|plots|figures|logs|reports|docs|notebooks|output|errors|runs", re.IGNORECASE)


def is_documented(table: str) -> bool:
    """Return whether a table has one of the names that docs/data.md gives to manifests."""
    return DOCUMENTED_TABLE.fullmatch(os.path.basename(table)) is not None


def is_named_as_results(table: str) -> bool:
    """Return whether a table's relative path says that it is about a model, as val_errors.csv is."""
    *folders, name = table.split("/")
    if any(TOOL_FOLDER.fullmatch(folder) or RESULT_FOLDER.fullmatch(folder) for folder in folders):
        return True
    return RESULT_TABLE.search(name) is not None and not is_documented(name)


def has_result_column(header: Sequence[str]) -> bool:
    return any(map(RESULT_COLUMN.search, header))


def is_run(folder: str) -> bool:
    """Return whether a folder is the --output of a training command."""
    return os.path.exists(f"{folder}/config.yaml") and os.path.exists(f"{folder}/metrics.jsonl")
