"""The start method of the worker processes that decode images and recordings."""

import multiprocessing
import sys
from multiprocessing.context import ForkServerContext

SLOW_IMPORTS = ("torch.utils.data", "torchvision.transforms.v2")


def worker_context() -> ForkServerContext:
    """Return a multiprocessing context whose processes do not have to import PyTorch.

    `fork` would copy a process with active threads and MPI, and `spawn` would import PyTorch again in every worker.
    A fork server imports it once. A process has only one such server, so all its workers must use this context.
    """
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([name for name in SLOW_IMPORTS if name in sys.modules])
    return context
