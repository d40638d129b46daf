"""Two learners of torchrun: their shared files, and the same bits by messages wherever the files cannot be had."""

import errno
import os
import stat
from contextlib import nullcontext, suppress
from pathlib import Path
from unittest import mock

import torch

from horovod_dpsgd import gossip, topology
from horovod_dpsgd.gossip.transports import shared_memory
from horovod_dpsgd.parameters import FlatParameters
from tests.support import problems

learners = problems.start()
NUMEL = 100_000
NEEDED = 2 * 2 * 4 * NUMEL  # learners, areas, bytes


def open_files() -> list[os.stat_result]:
    found = []
    for link in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):  # the folder's own descriptor
            found += [link.stat()] * str(link.readlink()).startswith("/dev/shm/")
    return found


def mixed(obstacle, problem: str) -> torch.Tensor:
    """The weights after three steps. Only learner 1 meets the obstacle."""
    problems.seed(learners.rank)
    weights = torch.nn.ParameterList([torch.randn(NUMEL)])
    with obstacle if learners.rank == 1 else nullcontext():
        exchange = gossip.create(learners, FlatParameters(weights), topology.create("matching", 2))
    assert problem in exchange.window.problem and bool(problem) == bool(exchange.window.problem)
    assert bool(open_files()) == (len(exchange.window.ranks) == 2) == (not problem)
    for file in open_files():
        assert file.st_nlink == 0, "a file with a name would outlive a SIGKILL"
        assert stat.S_IMODE(file.st_mode) == 0o600
        assert 512 * file.st_blocks >= file.st_size, "a page that is not reserved may end in a SIGBUS"
    for _ in range(3):
        exchange.mix()
        weights[0].data.add_(torch.randn(NUMEL))
    exchange.close()
    assert not open_files() and "/dev/shm/" not in shared_memory.MAPS.read_text()
    return weights[0]


full = OSError(errno.ENOSPC, "No space left on device")
OBSTACLES = [
    (mock.patch.object(shared_memory, "free_space", return_value=(1.5 * NEEDED, "/dev/shm")), "left to data loaders"),
    (mock.patch.object(os, "posix_fallocate", side_effect=full), "No space left"),
    (mock.patch.object(shared_memory, "FOLDER", "/no/such/folder"), "cannot allocate"),
    (mock.patch.object(os, "getpid", return_value=2**30), "separate containers"),
    (mock.patch.object(os, "getpid", return_value=learners.gather(os.getpid())[0]), "separate containers"),
    (mock.patch.object(os, "pwrite"), "separate containers"),  # on another host, a file with the same numbers
]
expected = mixed(nullcontext(), "")
for obstacle in OBSTACLES:
    assert torch.equal(mixed(*obstacle), expected)
print("right")
