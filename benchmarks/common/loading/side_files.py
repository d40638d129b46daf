"""Tell data from what people and programs leave beside them, such as notes, results and runs."""

import os
import re
from collections.abc import Sequence

from benchmarks.common.loading import splits

_SPLIT = f"({'|'.join(splits.SPLITS)})"
_MANIFEST = "(metadata|manifest|labels|annotations)"
_RESULT = "(results?|predictions?|preds?|predicted|errors|mistakes|misclassified|outputs)"
DOCUMENTED_TABLE = re.compile(  # docs/data.md lists these names
    rf"({_MANIFEST}|{_SPLIT}([-_ ]?({_MANIFEST}|set|data))?|{_MANIFEST}[-_ ]?{_SPLIT})(-\d+-of-\d+(-[\da-f]+)?)?"
    r"\.(?!txt)\w+(\.gz|\.zst)?",
    re.IGNORECASE,
)
RESULT_TABLE = re.compile(rf"(?<![a-z])({_RESULT}|wrong|notes|logs?|history|metrics|scores)(?![a-z])", re.IGNORECASE)
RESULT_COLUMN = re.compile(r"(?<![a-z])pred(icted|iction)?s?(?![a-z])", re.IGNORECASE)
RESULT_FOLDER = re.compile(
    rf"({_SPLIT}[-_ ]{_RESULT}|results|predictions|misclassified|outputs|checkpoints|wandb|mlruns|lightning_logs)"
    r"([-_ ]?v?\d+)?",
    re.IGNORECASE,
)
MAYBE_STRAY_FOLDERS = ("notes", "plots", "figures", "logs", "reports", "docs", "notebooks", "output", "errors", "runs")


def holds_results(table: str, header: Sequence[str]) -> bool:
    """Return whether a table's relative path or its columns say that it is about a model, as val_errors.csv is."""
    *folders, name = table.split("/")
    if any(map(RESULT_FOLDER.fullmatch, folders)):
        return True
    has_signs = RESULT_TABLE.search(name) or has_predictions(header)
    return bool(has_signs) and not DOCUMENTED_TABLE.fullmatch(name)


def has_predictions(header: Sequence[str]) -> bool:
    return any(map(RESULT_COLUMN.search, header))


def is_run(folder: str) -> bool:
    """Return whether a folder is the --output of a training command."""
    return os.path.exists(f"{folder}/config.yaml") and os.path.exists(f"{folder}/metrics.jsonl")
