"""Start PyTorch's default process group for scripts that do not call `init_process_group()`.

Such a script sees a group, but it is made only when a call needs it: making one is collective, takes memory on a GPU,
and rules out the script's own `init_process_group()`. Scripts may have imported PyTorch's functions by name, so these
are not replaced. All of them read `group.WORLD`, so this module replaces that property instead.

Its value has to depend on the caller: a script's `is_initialized()` must be true, or it would not divide its data, but
a library that also got true would wait for all ranks in a call that only one makes. PyTorch has no hook for either.
"""

import os
import sys
from collections.abc import Callable
from types import FrameType, SimpleNamespace
from typing import Any

from torch import distributed

from horovod_dpsgd.pytorch import private

C10D = "torch.distributed.distributed_c10d"
DECORATOR = ("torch.distributed.c10d_logger", "wrapper")  # around most of its functions
# These packages see a group only once it exists. Otherwise they would hang when a single rank evaluates or saves
HIDDEN_FROM = ("torchmetrics.", "torch.", "horovod_dpsgd.")
VISIBLE_TO = ("torch.nn.",)  # the exception, for SyncBatchNorm

_WORLD = vars(type(distributed.group)).get("WORLD")


def promise(make: Callable[[], None], rank: int, size: int) -> None:
    """Act as if there were a default group until the script makes or destroys one.

    Args:
        make: A collective function that makes the group.
    """
    read, write = (private(_WORLD, name, "offer a default process group") for name in ("fget", "fset"))
    process = os.getpid()
    placeholder = SimpleNamespace(rank=lambda: rank, size=lambda: size)
    is_made = has_existed = False

    def world(owner: type) -> Any:
        nonlocal is_made, has_existed
        group = read(owner)
        frame = sys._getframe(1)
        if frame.f_code.co_name == "init_process_group" and frame.f_globals["__name__"] == C10D:
            if is_made and group is not None:  # the script's own replaces it
                distributed.destroy_process_group()
            is_made = False
            return read(owner)
        has_existed |= group is not None
        if has_existed:
            return group
        call, caller = _call_and_caller(frame)
        is_hidden = caller.startswith(HIDDEN_FROM) and not caller.startswith(VISIBLE_TO)
        if call == "init_process_group" or (call in ("is_initialized", "") and is_hidden):
            return None
        if call in ("is_initialized", "get_rank", "get_world_size"):
            return placeholder
        if os.getpid() != process:  # a worker of a DataLoader
            return None
        if call == "destroy_process_group":  # it needs something to destroy
            distributed.init_process_group("gloo", store=distributed.HashStore(), rank=0, world_size=1)
        else:
            make()
            is_made = True
        return read(owner)

    setattr(type(distributed.group), "WORLD", property(world, write))  # noqa: B010


def _call_and_caller(frame: FrameType) -> tuple[str, str]:
    """Return the function of torch.distributed that was called from outside ("" for none), and the calling module."""
    call = ""
    while True:
        module = frame.f_globals.get("__name__", "")
        function = frame.f_code.co_name
        if frame.f_back is None or (module != C10D and (module, function) != DECORATOR):
            return call, module
        call = function if module == C10D else call
        frame = frame.f_back
