"""Limits of containers and jobs on memory, read from a folder that replaces /sys/fs/cgroup."""

import math

import pytest

from horovod_dpsgd.gossip.transports import shared_memory
from horovod_dpsgd.system import cgroups

KB = 2**10
MEMORY_LIMITS = {  # each allows 100 KB; 70 KB are in use, 20 KB of them by cached files
    "version 2": (
        "0::/job/step\n",
        {
            "job/memory.max": f"{100 * KB}\n",
            "job/memory.current": f"{70 * KB}\n",
            "job/memory.stat": f"anon 0\nactive_file {5 * KB}\ninactive_file {15 * KB}\nshmem {KB}\n",
            "job/step/memory.max": "max\n",
        },
    ),
    "version 1": (
        "3:memory:/slurm/job\n0::/\n",
        {
            "memory/slurm/job/memory.limit_in_bytes": f"{100 * KB}\n",
            "memory/slurm/job/memory.usage_in_bytes": f"{70 * KB}\n",
            "memory/slurm/job/memory.stat": f"total_active_file {5 * KB}\ntotal_inactive_file {15 * KB}\n",
        },
    ),
}


@pytest.mark.parametrize("case", MEMORY_LIMITS)
def test_shared_memory_counts_to_the_limit_of_the_job(learners, set_cgroups, case):
    set_cgroups(*MEMORY_LIMITS[case])
    assert shared_memory.free_space("/dev/shm") == (50 * KB, shared_memory.CGROUP)
    problem = shared_memory.lack_of_space(learners, 60 * KB)
    assert "the job's share of memory (cgroup) has 0.0512 MB free" in problem and "Slurm: --mem" in problem


@pytest.mark.parametrize(
    ("files", "free"),
    [
        ({"memory/memory.limit_in_bytes": "100\n", "memory/memory.usage_in_bytes": "70\n"}, 30),
        ({"memory.max": "100\n", "memory.current": "70\n", "memory.stat": "inactive_file 5\n"}, 35),
        ({"memory.max": "100\n", "cpu/cpu.cfs_quota_us": "5000\n"}, 100),
    ],
)
def test_a_sandbox_may_offer_only_some_files(set_cgroups, files, free):
    set_cgroups("2:cpu:/\n1:memory:/\n0::/\n", files)
    assert cgroups.free_memory() == free and cgroups.cpu_quotas() == {}


def test_without_a_limit_the_folder_counts(set_cgroups):
    set_cgroups("0::/\n", {"memory.max": "max\n"})
    assert cgroups.free_memory() == math.inf
    assert shared_memory.free_space("/dev/shm")[1] == "/dev/shm"
