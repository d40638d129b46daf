"""Pack a state dict into a message: its outline in JSON, and the bytes of its tensors.

Unpacking it runs no sent code.
"""

import math
from collections import Counter
from typing import Any

import numpy as np
import torch
from torch import Tensor

from horovod_dpsgd.job.elastic.link import Message, new_bytes
from horovod_dpsgd.job.elastic.malformed import DECODING_ERRORS
from horovod_dpsgd.pytorch.tensors import is_wrapper, put_together, taken_apart

SEQUENCES: dict[str, Any] = {"list": list, "tuple": tuple, "set": set}
MAPPINGS: dict[str, Any] = {"counter": Counter, "dict": dict}  # MultiStepLR has a Counter
DTYPES = {str(dtype): dtype for dtype in vars(torch).values() if isinstance(dtype, torch.dtype)}


def pack(state: Any) -> Message:
    """Return a copy of `state`. Raises TypeError for anything but tensors, numbers, strings and containers of them."""
    tensors: list[Tensor] = []
    header = _outline(state, tensors)
    sizes = [t.numel() * t.itemsize for t in tensors]
    payload = new_bytes(sum(sizes))
    for part, t in zip(payload.split(sizes), tensors, strict=True):  # one by one, or a whole model would be held twice
        part.copy_(t.to_dense().contiguous().view(-1).view(torch.uint8))
    return Message(header, payload)


def check_packable(state: Any) -> None:
    """Raise the TypeError that `pack` would raise, without copying any tensor."""
    _outline(state, [])


def _outline(value: Any, tensors: list[Tensor]) -> Any:
    """Return what JSON can hold of `value`, and append its tensors to `tensors`."""
    if isinstance(value, np.generic):
        value = value.item()
    if value is None or isinstance(value, int | float | str):
        return value
    if isinstance(value, torch.dtype):
        return ["dtype", str(value)]
    if isinstance(value, Tensor) and is_wrapper(value):
        return ["wrapper", _outline(taken_apart(value), tensors)]
    if isinstance(value, Tensor):
        tensors.append(value.detach())
        return ["tensor", [str(value.dtype), value.shape]]
    for name, kind in (SEQUENCES | MAPPINGS).items():
        if isinstance(value, kind):
            return [name, [_outline(item, tensors) for item in (value.items() if name in MAPPINGS else value)]]
    raise TypeError(f"a state with a {type(value).__name__} cannot be handed over: use tensors, numbers or strings")


def unpack(message: Message) -> Any:
    """Return the state that `pack` was given, with its tensors in host memory.

    Raises ValueError for a message that `pack` has not made. Its tensors never take more memory than its payload.
    """
    rest = [message.payload]
    try:
        state = _value_of(message.header, rest)
    except DECODING_ERRORS as error:
        raise ValueError(f"a learner has sent a malformed state: {error!r:.200}") from error
    if len(rest[0]):
        raise ValueError(f"a learner has sent a state with {len(rest[0])} bytes too many")
    return state


def _value_of(outline: Any, rest: list[Tensor]) -> Any:
    """Invert `_outline`.

    Args:
        rest: Holds the bytes that no tensor has taken yet.
    """
    if not isinstance(outline, list):
        return outline
    name, content = outline
    if name == "dtype":
        return DTYPES[content]
    if name == "wrapper":
        return put_together(*_value_of(content, rest))
    if name == "tensor":
        dtype = DTYPES[content[0]]
        shape = torch.Size(content[1])
        size = math.prod(shape) * dtype.itemsize
        part, rest[0] = rest[0].split([size, len(rest[0]) - size])
        return part.clone().view(dtype).view(shape)
    items = (_value_of(item, rest) for item in content)
    return MAPPINGS[name](dict(items)) if name in MAPPINGS else SEQUENCES[name](items)
