"""Store the tensors that a learner's ranks have in common only once, in the file of its first rank.

Tensors are compared by their contents, because the ranks may differ: in buffers, and in the state of their exchanges.
"""

import hashlib
from collections.abc import Callable, Iterator
from functools import reduce
from operator import getitem
from typing import Any

import torch
from torch import Tensor

from horovod_dpsgd.job.learners import Learners

State = dict[str, Any]
Keys = tuple[Any, ...]  # the path to a value in nested dictionaries and lists

KEY = "common"  # in a rank's file: the rank that has the other tensors, and their paths


def leave_out(state: State, ranks: Learners) -> State:
    """Return the state with None for each tensor that the first of these ranks has too. Collective among them."""
    own = {keys: _digest(tensor) for keys, tensor in _tensors(state)}
    of_first = ranks.broadcast(own)
    if ranks.rank == 0:
        return state
    common = {keys: None for keys, digest in own.items() if of_first.get(keys) == digest}
    note = {"rank": ranks.whereabouts.job_ranks[0], "keys": list(common)}
    return {**_replaced(state, common), KEY: note}


def restore(state: State, peek_at: Callable[[int], State]) -> State:
    """Undo `leave_out`, given a function that maps a rank's file into memory."""
    if KEY not in state:
        return state
    common = state.pop(KEY)
    of_first = peek_at(common["rank"])
    tensors = {keys: reduce(getitem, keys, of_first) for keys in common["keys"]}
    return dict(_replaced(state, {keys: torch.as_tensor(tensor).clone() for keys, tensor in tensors.items()}))


def _digest(tensor: Tensor) -> tuple[Any, ...]:
    content = tensor.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy()
    return tensor.dtype, tuple(tensor.shape), tensor.stride(), hashlib.sha256(content.data).digest()


def _tensors(value: Any, above: Keys = ()) -> Iterator[tuple[Keys, Tensor]]:
    """Yield the plain tensors in nested dictionaries and lists, with their paths."""
    if type(value) is Tensor and value.layout == torch.strided and not value.is_quantized and value.numel() > 1:
        yield above, value
    elif isinstance(value, dict | list):
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _tensors(inner, (*above, key))


def _replaced(value: Any, new: dict[Keys, Any], above: Keys = ()) -> Any:
    """Return a copy of nested dictionaries and lists that has the `new` values at their paths."""
    if above in new:
        return new[above]
    if isinstance(value, dict):
        return {key: _replaced(inner, new, (*above, key)) for key, inner in value.items()}
    if isinstance(value, list):
        return [_replaced(inner, new, (*above, index)) for index, inner in enumerate(value)]
    return value
