"""Run the worker processes that decode images and recordings, and choose their number."""

import multiprocessing
import os
import shutil
import sys
from collections.abc import Iterable, Iterator
from functools import partial
from multiprocessing.context import ForkServerContext
from typing import Any

import torch
from torch.utils.data import DataLoader, Dataset

from horovod_dpsgd.job import hardware, signals
from horovod_dpsgd.system import cgroups, machine, spared_server
from horovod_dpsgd.system.processes import environment_local_size, sparing_children

WHISPER_FEATURES = "transformers.models.whisper.feature_extraction_whisper"
SLOW_IMPORTS = ("torch.utils.data", "torchvision.transforms.v2", WHISPER_FEATURES)
MAX_WORKERS = 16
WORKER_BYTES = 300 * 2**20  # a worker's own memory, with one decoded photo
MEMORY_SHARE = 0.25  # of a rank's free memory for one loader. Training and evaluation have one each
CPU_SHARE = {"cuda": 1.0, "cpu": 0.25}  # of a rank's cores. Without a GPU, the network needs most of them


def default_workers(device: str, batch_bytes: int, ahead: int) -> int:
    """Return how many workers fit this rank's cores and memory, if each prefetches `ahead` batches."""
    return int(min(_limits(device, batch_bytes, ahead).values()))


def tightest_limit(device: str, batch_bytes: int, ahead: int) -> str:
    """Return the name of what keeps `default_workers` from being larger."""
    limits = _limits(device, batch_bytes, ahead)
    return min(limits, key=limits.__getitem__)


def _limits(device: str, batch_bytes: int, ahead: int) -> dict[str, float]:
    """Return how many workers each resource allows."""
    ranks = int(os.environ.get("LOCAL_WORLD_SIZE", environment_local_size()))
    memory = min(machine.free_memory(), cgroups.free_memory())
    # Batches pass through shared memory, of which a container may have only 64 MB
    shared_memory = shutil.disk_usage("/dev/shm").free if os.path.isdir("/dev/shm") else 0
    return {
        "a rank's CPU cores": CPU_SHARE[device] * hardware.own_cpus(ranks),
        "the free memory": MEMORY_SHARE * memory / ranks / (WORKER_BYTES + (ahead + 1) * batch_bytes),
        "the free space in /dev/shm": MEMORY_SHARE * shared_memory / ranks / (ahead * batch_bytes),
        "the default maximum": MAX_WORKERS,
    }


def worker_context() -> ForkServerContext:
    """Return a multiprocessing context whose processes do not have to import PyTorch.

    `fork` would copy a process with active threads and MPI, and `spawn` would import PyTorch again in every worker.
    A fork server imports it once. A process has only one such server, so all its workers must use this context.
    """
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([spared_server.__name__, *(name for name in SLOW_IMPORTS if name in sys.modules)])
    return context


class Workers:
    """Processes that decode batches ahead of their use. They live on from one evaluation to the next.

    Args:
        count: With 0 the learner decodes each batch itself, when it is needed.
        ahead: The batches that each worker prefetches.
        pin: Put batches into pinned memory, from which copies to a GPU overlap computation.
    """

    def __init__(self, count: int, ahead: int, pin: bool) -> None:
        self.count = count
        self.ahead = ahead
        self.pin = pin
        self._idle: list[tuple[DataLoader, _Requests]] = []

    def map(self, decoder: Dataset, requests: Iterable[Any]) -> Iterator[Any]:
        """Yield `decoder[request]` for each request, in order. Raises RuntimeError if a worker has died.

        Args:
            decoder: The same in every call, because workers keep their copy of it.
        """
        if not self.count:
            yield from map(decoder.__getitem__, requests)
            return
        loader, sampler = self._idle.pop() if self._idle else self._make_loader(decoder)
        sampler.requests = requests
        try:
            with sparing_children():
                batches = iter(loader)
            yield from batches
        except (OSError, EOFError) as error:  # a worker died while sending; other deaths raise RuntimeError
            raise RuntimeError(f"a DataLoader worker exited unexpectedly while it sent a batch ({error})") from error
        self._idle.append((loader, sampler))

    def _make_loader(self, decoder: Dataset) -> tuple[DataLoader, _Requests]:
        sampler = _Requests()
        loader: DataLoader = DataLoader(
            decoder,
            batch_size=None,  # a request is a whole batch
            sampler=sampler,
            num_workers=self.count,
            prefetch_factor=self.ahead,
            multiprocessing_context=worker_context(),
            worker_init_fn=partial(signals.spare_loader_worker, os.getpid()),
            persistent_workers=True,
            pin_memory=self.pin,
            generator=torch.Generator(),  # without one it would draw from the learner's generator at every start
        )
        return loader, sampler


class _Requests:
    """A sampler that can be refilled: a DataLoader's sampler cannot be replaced."""

    requests: Iterable[Any] = ()

    def __iter__(self) -> Iterator[Any]:
        return iter(self.requests)
