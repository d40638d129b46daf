"""A state dict as a message: its outline in JSON, and the bytes of its tensors. Unpacking it runs no code."""

from __future__ import annotations

import math
from collections import Counter
from typing import Any

import numpy as np
import torch
from torch import Tensor

from horovod_dpsgd.job.elastic.link import Message
from horovod_dpsgd.job.elastic.malformed import DECODING_ERRORS

SEQUENCES: dict[str, Any] = {"list": list, "tuple": tuple, "set": set}
MAPPINGS: dict[str, Any] = {"counter": Counter, "dict": dict}  # MultiStepLR has a Counter
DTYPES = {str(dtype): dtype for dtype in vars(torch).values() if isinstance(dtype, torch.dtype)}


def pack(state: Any) -> Message:
    """Return a copy of `state`. Raises TypeError for anything but tensors, numbers, strings and containers of them."""
    parts = [Message(None).payload]
    header = _outline(state, parts)
    return Message(header, torch.cat(parts))


def _outline(value: Any, parts: list[Tensor]) -> Any:
    """Return what JSON can hold of `value`, and append the bytes of its tensors to `parts`."""
    if isinstance(value, np.generic):
        value = value.item()
    if value is None or isinstance(value, int | float | str):
        return value
    if isinstance(value, torch.dtype):
        return ["dtype", str(value)]
    if isinstance(value, Tensor):
        parts.append(value.detach().to_dense().cpu().contiguous().view(-1).view(torch.uint8))
        return ["tensor", [str(value.dtype), value.shape]]
    for name, kind in (SEQUENCES | MAPPINGS).items():
        if isinstance(value, kind):
            return [name, [_outline(item, parts) for item in (value.items() if name in MAPPINGS else value)]]
    raise TypeError(f"a state with a {type(value).__name__} cannot be handed over: use tensors, numbers or strings")


def unpack(message: Message) -> Any:
    """Return the state that `pack` was given, with its tensors in host memory.

    Raises ValueError for a message that `pack` has not made. Its tensors never take more memory than its payload.
    """
    rest = message.payload

    def value_of(outline: Any) -> Any:
        nonlocal rest
        if not isinstance(outline, list):
            return outline
        name, content = outline
        if name == "dtype":
            return DTYPES[content]
        if name == "tensor":
            dtype, shape = DTYPES[content[0]], torch.Size(content[1])
            size = math.prod(shape) * dtype.itemsize
            part, rest = rest.split([size, len(rest) - size])
            return part.clone().view(dtype).view(shape)
        items = map(value_of, content)
        return MAPPINGS[name](dict(items)) if name in MAPPINGS else SEQUENCES[name](items)

    try:
        state = value_of(message.header)
    except DECODING_ERRORS as error:
        raise ValueError(f"a learner has sent a malformed state: {error!r:.200}") from error
    if len(rest):
        raise ValueError(f"a learner has sent a state with {len(rest)} bytes too many")
    return state
