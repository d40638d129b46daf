"""Under UCX, host2 alone refuses windows, as if it could lock too little memory. No rank may be left waiting."""

import math
from unittest import mock

import pytest
import torch

import horovod_dpsgd as dpsgd
from horovod_dpsgd import gossip, topology
from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.gossip.async_pairs.counter import SharedCounter
from horovod_dpsgd.gossip.transports import mpi_window, network_trial
from horovod_dpsgd.parameters import FlatParameters
from horovod_dpsgd.system import rdma

LARGE = 1_100_000  # weights that need a second window
job = dpsgd.init()
component_for = mpi_window._component_for
sizes_tried = []


def within_limit(memory):
    from mpi4py import MPI

    sizes_tried.append(len(memory))
    if len(memory) > rdma.lockable_bytes():
        raise MPI.Exception(MPI.ERR_WIN)
    return component_for(memory)


def limit_on_host2(nbytes):
    return mock.patch.object(rdma, "lockable_bytes", return_value=nbytes if job.node_of[job.rank] else math.inf)


def mixed_once(numel):
    weights = torch.nn.ParameterList([torch.full((numel,), float(job.rank))])
    exchange = gossip.create(job, FlatParameters(weights), topology.create("ring", job.size))
    exchange.mix()
    expected = sum((job.rank + offset) % job.size for offset in (-1, 0, 1)) / 3
    torch.testing.assert_close(weights[0], torch.full((numel,), expected))
    return exchange


mpi_window._component_for = within_limit
rdma.active_cards = lambda: ["mlx5_0"]
rdma._has_verbs = lambda: True

with limit_on_host2(2**20):
    large = mixed_once(LARGE)
    assert large.route == "shared memory and MPI messages"
    assert "on host2, a rank may lock only 1 MiB" in network_trial.find(job, large.messages).warning
    large.close()

    small = mixed_once(10)
    assert small.route == "shared memory and one-sided MPI"
    assert network_trial.find(job, small.messages) is None  # the trial's window is larger
    small.close()

# Open MPI would crash at any window that follows a refused first one
mpi_window._status_of_first_window.cache_clear()
sizes_tried.clear()
for _ in range(2):
    with limit_on_host2(0), pytest.raises(MachineError, match="counter, because MPI refuses a window on host2"):
        SharedCounter(job)
assert sizes_tried == [1] or job.node_of[job.rank] == 0
