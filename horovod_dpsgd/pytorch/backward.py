"""Inspect the backward pass that is running. These functions are for hooks, which autograd calls during that pass."""

from collections.abc import Callable

import torch
from torch.autograd import Variable

from horovod_dpsgd.pytorch import private

PURPOSE = "average gradients at the end of a backward pass"


def current_pass() -> int:
    """Return a number that is different for each pass."""
    return int(private(torch._C, "_current_graph_task_id", PURPOSE)())


def call_at_end(call: Callable[[], None]) -> None:
    """Call `call` when the pass ends, and after DistributedDataParallel has finished its all-reduce."""
    queue = private(Variable, "_execution_engine", PURPOSE).queue_callback
    queue(lambda: queue(call))


def is_nested() -> bool:
    """At the end of a pass: return whether it runs inside another one, as with reentrant activation checkpointing."""
    return private(torch._C, "_current_autograd_node", PURPOSE)() is not None
