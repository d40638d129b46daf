"""Choose the number and the start method of the worker processes that decode images and recordings."""

import multiprocessing
import os
import shutil
import sys
from multiprocessing.context import ForkServerContext

from horovod_dpsgd.system import cgroups, machine
from horovod_dpsgd.system.processes import environment_local_size

SLOW_IMPORTS = ("torch.utils.data", "torchvision.transforms.v2")
MAX_WORKERS = 16
WORKER_BYTES = 300 * 2**20  # a worker's own memory, with one decoded photo
MEMORY_SHARE = 0.25  # of a rank's free memory for one loader. Training and evaluation have one each
CPU_SHARE = {"cuda": 1.0, "cpu": 0.25}  # of a rank's cores. Without a GPU, the network needs most of them


def default_workers(device: str, batch_bytes: int, ahead: int) -> int:
    """Return how many workers fit this rank's cores and memory, if each prefetches `ahead` batches."""
    ranks = int(os.environ.get("LOCAL_WORLD_SIZE", environment_local_size()))
    of_host = min([os.cpu_count() or 1, *cgroups.cpu_quotas().values()])
    cpus = min(cgroups.cpus(), of_host / ranks)  # the launcher may have bound the rank to fewer
    by_memory = min(machine.free_memory(), cgroups.free_memory()) / (WORKER_BYTES + (ahead + 1) * batch_bytes)
    # Batches pass through shared memory, of which a container may have only 64 MB
    shared_memory = shutil.disk_usage("/dev/shm").free if os.path.isdir("/dev/shm") else 0
    fitting = MEMORY_SHARE * min(by_memory, shared_memory / (ahead * batch_bytes)) / ranks
    return int(min(CPU_SHARE[device] * cpus, fitting, MAX_WORKERS))


def worker_context() -> ForkServerContext:
    """Return a multiprocessing context whose processes do not have to import PyTorch.

    `fork` would copy a process with active threads and MPI, and `spawn` would import PyTorch again in every worker.
    A fork server imports it once. A process has only one such server, so all its workers must use this context.
    """
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([name for name in SLOW_IMPORTS if name in sys.modules])
    return context
