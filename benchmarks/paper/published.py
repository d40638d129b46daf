"""Read the paper's own results from published.yaml."""

from pathlib import Path
from typing import Any

import yaml

ENTRIES: dict[str, dict[str, Any]] = yaml.safe_load(Path(__file__).with_suffix(".yaml").read_text())
# Headings of columns that name a row, and the same columns in a CSV.
KEY_COLUMNS = {"batch": "batch", "rate": "rate", "alpha": "lr", "method": "method"}


def text(experiment: str) -> str:
    return str(ENTRIES.get(experiment, {}).get("text", ""))


def numbers(experiment: str) -> list[dict[str, object]]:
    """Return each number that the paper has for an experiment as a line of a CSV."""
    entry = ENTRIES.get(experiment, {})
    rows = [list(map(str.strip, row.strip("|").split("|"))) for row in text(experiment).splitlines() if row[:1] == "|"]
    lines = list(entry.get("lines", []))
    for row in rows[2:]:
        cells = {heading: cell for heading, cell in zip(rows[0], row, strict=True) if cell}
        keys = {name: cells.pop(heading).partition(" ")[0] for heading, name in KEY_COLUMNS.items() if heading in cells}
        for heading, cell in cells.items():
            number = {"heldout_loss": float(cell)}
            if entry.get("measure") == "accuracy":
                number = {"heldout_error_percent": round(100 - float(cell), 3)}
            lines.append({entry.get("across", "network"): heading, **keys, **entry.get("common", {}), **number})
    return lines
