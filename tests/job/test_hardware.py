"""Learners share the cores and CPU quotas of their host."""

import os
from types import SimpleNamespace

import pytest
import torch

from horovod_dpsgd.job import hardware
from horovod_dpsgd.system import cgroups

CPU_QUOTAS = {  # each allows 4 CPUs
    "version 2, a container": ("0::/\n", {"cpu.max": "400000 100000\n"}),
    "version 2, a job above the step": (
        "0::/job/step\n",
        {"job/cpu.max": "400000 100000\n", "job/step/cpu.max": "max 100000\n"},
    ),
    "version 1, a container that knows its path outside": (
        "3:memory:/\n1:cpu,cpuacct:/docker/ab\n0::/\n",
        {"cpu/cpu.cfs_quota_us": "200000\n", "cpu/cpu.cfs_period_us": "50000\n"},
    ),
}


@pytest.mark.parametrize("case", CPU_QUOTAS)
@pytest.mark.parametrize(("learners_there", "threads"), [(1, 4), (2, 2), (3, 1), (8, 1)])
def test_learners_share_a_quota_on_cpu_time(set_cgroups, monkeypatch, case, learners_there, threads):
    set_cgroups(*CPU_QUOTAS[case])
    assert threads_of(monkeypatch, learners_there) == threads


def test_without_a_quota_learners_share_the_cores(set_cgroups, monkeypatch):
    set_cgroups(
        "1:cpu:/\n0::/\n", {"cpu/cpu.cfs_quota_us": "-1\n", "cpu/cpu.cfs_period_us": "100000\n", "cpu.max": "max 1\n"}
    )
    assert cgroups.cpu_quotas() == {}
    assert threads_of(monkeypatch, 8) == 8


def test_threads_that_the_user_has_set_stay(set_cgroups, monkeypatch):
    set_cgroups("0::/\n", {})
    assert threads_of(monkeypatch, 8, OMP_NUM_THREADS="3") == torch.get_num_threads()


def threads_of(monkeypatch, learners_there, **environment):
    """The number of threads that each of several learners uses on a machine with 64 cores."""
    learners, asked = learners_of_64_cores(monkeypatch, learners_there, environment)
    used = hardware.use_threads(learners)
    return asked[0] if asked else used


def learners_of_64_cores(monkeypatch, learners_there, environment):
    """Learner 0, and the list of the numbers of threads that PyTorch is told to use."""
    asked = []
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(64)))
    for name in ("OMP_NUM_THREADS", "NCPUS", "PBS_JOBID"):
        monkeypatch.delenv(name, raising=False)
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(torch, "set_num_threads", asked.append)
    on_node = {"gather_on_node": lambda thing: [thing] * learners_there}
    return SimpleNamespace(**on_node, rank=0, local_rank=0, hosts=["here"]), asked


@pytest.mark.parametrize(
    ("environment", "threads", "lowered_to", "warns"),
    [
        ({}, 64, [8], False),  # PyTorch's own number
        ({}, 8, [], False),
        ({}, 63, [], True),  # by torch.set_num_threads
        ({"OMP_NUM_THREADS": "64", "NCPUS": "64", "PBS_JOBID": "7"}, 64, [8], False),
        ({"OMP_NUM_THREADS": "2", "NCPUS": "2", "PBS_JOBID": "7"}, 2, [], False),  # by PBS's ompthreads=2
        ({"OMP_NUM_THREADS": "16", "NCPUS": "64", "PBS_JOBID": "7"}, 16, [], True),
        ({"OMP_NUM_THREADS": "64"}, 64, [], True),
        ({"OMP_NUM_THREADS": "12"}, 12, [], False),
    ],
)
def test_learners_do_not_each_use_the_whole_node(
    set_cgroups, monkeypatch, caplog, environment, threads, lowered_to, warns
):
    """Eight learners share 64 cores. What the user has chosen stays, with a warning if it is far too large."""
    set_cgroups("0::/\n", {})
    learners, asked = learners_of_64_cores(monkeypatch, 8, environment)
    monkeypatch.setattr(torch, "get_num_threads", lambda: threads)
    hardware.limit_threads(learners)
    assert asked == lowered_to
    assert ("OMP_NUM_THREADS=8 may be much faster" in caplog.text) == warns
