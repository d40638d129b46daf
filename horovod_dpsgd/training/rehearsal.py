"""Time the forward and backward passes of a step before it is taken, and undo their usual side effects.

They use the step's own batch, so no other data are read. The run then trains exactly like one that was not timed,
unless the user's code keeps state outside the attributes of the task and the layers, or in objects nested in them.
"""

import time
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import numpy as np
import torch
from torch import Tensor

from horovod_dpsgd.algorithms.averaging import restored
from horovod_dpsgd.pytorch.batches import Batch, cloned
from horovod_dpsgd.pytorch.tensors import is_wrapper
from horovod_dpsgd.training.run_state import RunState
from horovod_dpsgd.training.startup import random_state

MAX_REPEATS = 5
ENOUGH_SECONDS = 2.0
MAX_COPIED = 2**22  # elements of an attribute. A larger one is taken for the task's data
PLAIN = (type(None), int, float, Tensor)  # attributes in which a loss or a layer may count or remember something


def step_seconds(state: RunState, backward: Callable[[list[Batch]], object], micro_batches: list[Batch]) -> float:
    """Return how long the slowest rank takes for `backward(micro_batches)`. Collective."""

    def timed(batches: list[Batch]) -> float:
        copies = list(map(cloned, batches))  # a loss may change its batch in place
        state.model.zero_grad()
        start = _now(state.recipe.device)
        backward(copies)
        return float(max(state.learners.gather(_now(state.recipe.device) - start, "the timing of a step")))

    with _without_trace(state):
        timed(micro_batches[:1])  # the first pass compiles, allocates and chooses kernels
        times: list[float] = []
        # Micro-batches of other shapes are compiled in the first of these
        least_repeats = 2 if state.recipe.compile else 1
        while len(times) < least_repeats or (len(times) < MAX_REPEATS and sum(times) < ENOUGH_SECONDS):
            times.append(timed(micro_batches))
    state.model.zero_grad()
    return min(times)


def _now(device: str) -> float:
    if device == "cuda":
        torch.cuda.synchronize()
    return time.perf_counter()


@contextmanager
def _without_trace(state: RunState) -> Iterator[None]:
    """After the block, restore random generators, the model's tensors, and the attributes of the task and layers."""
    model = state.model
    tensors = list(model.buffers())
    # A layer may write to its own weights. Pretrained networks are not known to, and a copy of theirs may not fit
    if not (state.task.pretrained or state.recipe.shard_model):
        tensors += model.parameters()
    attributes = [vars(each) for each in (state.task, *model.modules())]
    namespaces = attributes + [module._buffers for module in model.modules()]
    saved = [{key: value for key, value in names.items() if isinstance(value, PLAIN)} for names in namespaces]
    # FSDP sets up its layers in their first pass, and would not do it again
    fully_restored = attributes[:1] if state.recipe.shard_model else attributes

    with ExitStack() as stack:
        # A cache that is reset must also lose the attribute or the entry that says that it is filled
        for names in fully_restored:
            for value in (names, *names.values()):
                _restore_contents(value, stack)
        for names in attributes:
            for key, value in names.items():
                if type(value) is Tensor and not value.requires_grad and value.numel() <= MAX_COPIED:
                    names[key] = value.clone()  # the block may change it in place
        with random_state.preserved(state.task, *model.modules()), restored(t for t in tensors if not is_wrapper(t)):
            yield
    for names, values in zip(namespaces, saved, strict=True):
        names.update(values)


def _restore_contents(value: Any, stack: ExitStack) -> None:
    """If `value` is a container or a NumPy array, give it its present contents back when `stack` closes."""
    if type(value) is np.ndarray and value.flags.writeable and value.size <= MAX_COPIED:
        stack.callback(np.copyto, value, value.copy())
    elif type(value) is list and len(value) <= MAX_COPIED:
        stack.callback(value.__setitem__, slice(None), value.copy())
    elif type(value) is set and len(value) <= MAX_COPIED:
        members = value.copy()
        stack.callback(value.intersection_update, members)
        stack.callback(value.update, members)
    elif type(value) in (dict, OrderedDict, defaultdict) and len(value) <= MAX_COPIED:
        stack.callback(_restore_dict, value, value.copy())


def _restore_dict(current: dict[Any, Any], saved: dict[Any, Any]) -> None:
    """It is never cleared, since a thread that loads data may be reading it."""
    for key in current.keys() - saved.keys():
        del current[key]
    current.update(saved)
