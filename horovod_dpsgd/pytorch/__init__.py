"""What this library uses of PyTorch's inside, each in one place. A new release of PyTorch may change any of it."""

from __future__ import annotations

from typing import Any

import torch

from horovod_dpsgd.errors import MachineError


def private(owner: object, name: str, purpose: str) -> Any:
    """Return an attribute that PyTorch does not promise. Raises MachineError if this release has none of that name."""
    if not hasattr(owner, name):
        raise MachineError(changed(name, purpose))
    return getattr(owner, name)


def changed(name: str, purpose: str) -> str:
    """Return the line that tells of a change inside PyTorch."""
    return (
        f"PyTorch {torch.__version__} has changed {name}, which horovod_dpsgd needs to {purpose}: "
        "take a newer horovod_dpsgd, or an older PyTorch"
    )
