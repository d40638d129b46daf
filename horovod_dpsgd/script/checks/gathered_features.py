"""Find a loss that compares this rank's features with those of other learners, as with gathered negatives.

Learners then lower their loss by differing from each other, so the logged loss falls below that of the model.

In the first steps, the matrices that `all_gather` fills after a forward pass get a subclass, which follows them through
copies and reshapes. It notices a product with a tensor that needs a gradient. A gathered loss or metric has none.
"""

import weakref
from collections.abc import Callable, Iterator
from functools import cache, wraps
from typing import Any

import torch
from torch import Tensor, distributed

from horovod_dpsgd.algorithms.decentralized import Decentralized
from horovod_dpsgd.script.checks.model_hooks import ModelUsage
from horovod_dpsgd.script.observer import StepObserver

WATCHED_STEPS = 3  # each of which must have such a product
GATHERS = ("allgather", "_allgather_base", "all_gather_single")  # methods of a process group, in some releases
KEEPS_FEATURES = {
    "cat", "concat", "stack", "vstack", "view", "view_as", "reshape", "flatten", "squeeze", "unsqueeze", "chunk",
    "unbind", "t", "transpose", "permute", "__get__", "__getitem__", "contiguous", "clone", "detach", "to", "float",
    "half", "bfloat16", "normalize", "mul", "__rmul__", "div",
}  # fmt: skip
COMPARES = {"matmul", "__matmul__", "__rmatmul__", "mm", "bmm", "einsum", "linear", "cdist", "cosine_similarity"}
SHOWS_CLASS = {"__reduce_ex__", "__deepcopy__", "__repr__"}
PROBLEM = (
    "the loss compares this rank's features with those that all_gather has brought from other learners, whose weights "
    "differ. They would lower the loss by drifting apart. Gather only among the ranks of a learner, or use each rank's "
    "own negatives. If the gathered tensors do not depend on trained weights, pass strict=False"
)

_watching: weakref.WeakSet[GatheredFeaturesCheck] = weakref.WeakSet()
_marked: weakref.WeakValueDictionary[int, Tensor] = weakref.WeakValueDictionary()


class GatheredFeaturesCheck(StepObserver):
    """Watches a script's first steps.

    Args:
        complain: Raises an error with a message, or warns of it.
    """

    def __init__(self, algorithm: Decentralized, usage: ModelUsage, complain: Callable[[str], None]) -> None:
        self._algorithm = algorithm
        self._usage = usage
        self._complain = complain
        self._steps = 0
        self.has_compared = False  # since the last step
        _mark_what_is_gathered()
        _watching.add(self)

    def is_suspect(self, group: distributed.ProcessGroup) -> bool:
        """Return whether a gather in this group may bring the features of other learners."""
        return self._usage.has_begun_step and group.size() > self._algorithm.replica.size

    def end_step(self) -> None:
        if self not in _watching:
            return
        self._steps += 1
        has_compared = self.has_compared
        self.has_compared = False
        _unmark_all()
        if not has_compared or self._steps == WATCHED_STEPS:
            self.end()
        if has_compared and self._steps == WATCHED_STEPS:
            self._complain(PROBLEM)

    def end(self) -> None:
        _watching.discard(self)
        _unmark_all()


class _Gathered(Tensor):
    """Behaves as any other tensor."""

    @classmethod
    def __torch_function__(cls, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = getattr(func, "__name__", "")
        if name in SHOWS_CLASS:
            _unmark_all()
        with torch._C.DisableTorchFunctionSubclass():
            result = func(*args, **(kwargs or {}))
            if name in COMPARES and result.requires_grad:
                for check in _watching:
                    check.has_compared = True
            elif name in KEEPS_FEATURES:
                _mark(result)
        return result


def _tensors_in(thing: object) -> Iterator[Tensor]:
    if isinstance(thing, Tensor):
        yield thing
    elif isinstance(thing, list | tuple):
        for part in thing:
            yield from _tensors_in(part)


def _mark(thing: object) -> None:
    for tensor in _tensors_in(thing):
        if type(tensor) is Tensor and tensor.is_floating_point() and tensor.dim() > 1:
            _marked[id(tensor)] = tensor
            tensor.__class__ = _Gathered


def _unmark_all() -> None:
    while _marked:
        _, tensor = _marked.popitem()
        tensor.__class__ = Tensor


@cache
def _mark_what_is_gathered() -> None:
    for name in GATHERS:
        if hasattr(distributed.ProcessGroup, name):
            setattr(distributed.ProcessGroup, name, _marking(getattr(distributed.ProcessGroup, name)))


def _marking(gather: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(gather)
    def marking(group: distributed.ProcessGroup, *args: Any, **kwargs: Any) -> Any:
        work = gather(group, *args, **kwargs)
        if any(check.is_suspect(group) for check in _watching):
            _mark(args[:1])
        return work

    return marking
