"""A state dict as a message: its outline in JSON, and the bytes of its tensors. Unpacking it runs no code."""

from __future__ import annotations

from collections import Counter
from typing import Any

import numpy as np
import torch
from torch import Tensor

from horovod_dpsgd.elastic.link import Message

SEQUENCES: dict[str, Any] = {"list": list, "tuple": tuple, "set": set}
MAPPINGS: dict[str, Any] = {"counter": Counter, "dict": dict}  # MultiStepLR has a Counter
DTYPES = {str(dtype): dtype for dtype in vars(torch).values() if isinstance(dtype, torch.dtype)}


def pack(state: Any) -> Message:
    """Return a copy of `state`. Raises TypeError for anything but tensors, numbers, strings and containers of them."""
    parts = [Message(None).payload]

    def outline(value: Any) -> Any:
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
                return [name, [outline(item) for item in (value.items() if name in MAPPINGS else value)]]
        raise TypeError(f"a state with a {type(value).__name__} cannot be handed over: use tensors, numbers or strings")

    header = outline(state)
    return Message(header, torch.cat(parts))


def unpack(message: Message) -> Any:
    """Return the state that `pack` was given, with its tensors in main memory."""
    rest = message.payload

    def value(outline: Any) -> Any:
        nonlocal rest
        if not isinstance(outline, list):
            return outline
        name, content = outline
        if name == "dtype":
            return DTYPES[content]
        if name == "tensor":
            tensor = torch.empty(content[1], dtype=DTYPES[content[0]], device="cpu")
            tensor.view(-1).view(torch.uint8).copy_(rest[: tensor.nbytes])
            rest = rest[tensor.nbytes :]
            return tensor
        items = map(value, content)
        return MAPPINGS[name](dict(items)) if name in MAPPINGS else SEQUENCES[name](items)

    return value(message.header)
