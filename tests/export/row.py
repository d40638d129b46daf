"""A row of the table in test_export.py."""

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any


@dataclass(frozen=True)
class Row:
    """A short training run, whose export must give the held-out loss of its result.json.

    Attributes:
        name: The test's ID.
        program: "cv", "nlp" or "asr".
        prepare: Writes the raw data and any base model into an empty folder, and returns the recipe.
        heldout_loss: Returns the held-out loss. Its arguments are that folder, and the variables that the printed code
            has defined. Only its source is sent to the loading process, so it must import what it needs in its body.
            It runs under `torch.no_grad()`.
        outputs: The folders or files to export to. Each is loaded and checked.
        options: Further keyword arguments of `heldout_loss`, which JSON can hold.
        tolerance: Of the loss, relative.
        slow: Whether the row runs only with --soak.
    """

    name: str
    program: str
    prepare: Callable[[Path], dict[str, Any]]
    heldout_loss: Callable[..., float]
    outputs: tuple[str, ...] = ("exported",)
    options: dict[str, Any] = field(default_factory=dict)
    tolerance: float = 1e-4
    slow: bool = False
