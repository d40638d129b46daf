"""Compute matrix products in full precision, whatever a script has allowed for its own."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch


@contextmanager
def full_precision() -> Iterator[None]:
    """Inside the block, neither autocast nor TF32 rounds the factors of a product of float32 tensors."""
    backends = [torch.backends.cuda.matmul, torch.backends.mkldnn.matmul]  # type: ignore[attr-defined]
    try:
        precision = torch.get_float32_matmul_precision()
    except RuntimeError:  # the script has used those settings, which must not be mixed with this older one
        precision = None
    with ExitStack() as stack:
        for device_type in filter(torch.is_autocast_enabled, ("cpu", "cuda")):
            stack.enter_context(torch.autocast(device_type, enabled=False))
        if precision != "highest":
            for backend in backends:
                stack.callback(_restore, backend, backend.fp32_precision)
                backend.fp32_precision = "ieee"
        if precision not in (None, "highest"):
            stack.callback(torch.set_float32_matmul_precision, precision)
            torch.set_float32_matmul_precision("highest")
        yield


def _restore(backend: Any, precision: str) -> None:
    """A backend reports an inherited precision like its own. It must go on inheriting, since that may change."""
    backend.fp32_precision = "none"
    if backend.fp32_precision != precision:
        backend.fp32_precision = precision
