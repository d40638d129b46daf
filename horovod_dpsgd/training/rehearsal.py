"""Time the forward and backward passes of a step, so that a run can fit its compression to its link.

A built-in task and network rehearse the step on its own batch, and then train exactly as if they had not. The user's
code may keep state that nobody can restore, such as a hook or a cache, so it is timed only in its real step.
"""

import time
from collections.abc import Callable

import torch

from horovod_dpsgd.algorithms.averaging import restored
from horovod_dpsgd.pytorch.batches import Batch, cloned
from horovod_dpsgd.pytorch.tensors import is_wrapper
from horovod_dpsgd.training.run_state import RunState
from horovod_dpsgd.training.startup import random_state
from horovod_dpsgd.training.startup.task_checks import is_built_in

MAX_REPEATS = 5
ENOUGH_SECONDS = 2.0


def is_harmless(state: RunState) -> bool:
    """Return whether `step_seconds` can undo all that its passes change."""
    return is_built_in(state.task) and not state.recipe.has_model_file


def step_seconds(state: RunState, backward: Callable[[list[Batch]], object], micro_batches: list[Batch]) -> float:
    """Return how long the slowest rank takes for `backward(micro_batches)` after a warm-up. Collective."""
    model = state.model

    def rehearse(batches: list[Batch]) -> float:
        copies = list(map(cloned, batches))  # a loss may change its batch in place
        model.zero_grad()
        _, seconds = timed(state, backward, copies)
        return seconds

    buffers = [buffer for buffer in model.buffers() if not is_wrapper(buffer)]
    with random_state.preserved(state.task, *model.modules()), restored(buffers):
        rehearse(micro_batches[:1])  # the first pass compiles, allocates and chooses kernels
        times: list[float] = []
        # Micro-batches of other shapes are compiled in the first of these
        least_repeats = 2 if state.recipe.compile else 1
        while len(times) < least_repeats or (len(times) < MAX_REPEATS and sum(times) < ENOUGH_SECONDS):
            times.append(rehearse(micro_batches))
    model.zero_grad()
    return min(times)


def timed[T](state: RunState, backward: Callable[[list[Batch]], T], micro_batches: list[Batch]) -> tuple[T, float]:
    """Return the result of `backward(micro_batches)`, and the seconds that the slowest rank took. Collective."""
    state.learners.barrier()  # or the time would include the wait for another rank's batch
    start = _now(state.recipe.device)
    result = backward(micro_batches)
    seconds = _now(state.recipe.device) - start
    return result, float(max(state.learners.gather(seconds, "the timing of a step")))


def _now(device: str) -> float:
    if device == "cuda":
        torch.cuda.synchronize()
    return time.perf_counter()
