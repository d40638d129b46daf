"""The PyTorch internals that this library uses, each in one place. A new release of PyTorch may change any of them."""

from collections.abc import Callable
from typing import Any, cast

import torch

from horovod_dpsgd.errors import MachineError


def never_compiled[Function: Callable[..., Any]](function: Function) -> Function:
    """Like `torch.compiler.disable`, which would load the compiler as soon as this library is imported."""
    return cast(Function, private(torch, "_disable_dynamo", "keep torch.compile out of step()")(function))


def private(owner: object, name: str, purpose: str) -> Any:
    """Return a private attribute of PyTorch. Raises MachineError if this release does not have it."""
    try:
        return getattr(owner, name)
    except AttributeError:
        raise MachineError(changed(name, purpose)) from None


def changed(name: str, purpose: str) -> str:
    """Return the message about a change inside PyTorch."""
    return (
        f"PyTorch {torch.__version__} has changed {name}, which horovod_dpsgd needs to {purpose}: "
        "use a newer horovod_dpsgd, or an older PyTorch"
    )
