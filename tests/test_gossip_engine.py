"""Jobs of the progress engine: how a learner notices that one has failed, and the size of its MPI messages."""

import threading
from types import SimpleNamespace

import pytest
import torch

from horovod_dpsgd.gossip.engine import Pending
from horovod_dpsgd.gossip.messages import MPIMessages


def test_a_job_that_fails_while_it_is_asked_for_is_not_taken_for_done():
    """Otherwise the learner would mix weights that never arrived."""
    pending = Pending(iter(()))

    class FailsNow(threading.Event):
        def is_set(self):
            if not super().is_set():
                pending.finish(OSError("no route"))  # the engine's thread may do this at any moment
            return super().is_set()

    pending._finished = FailsNow()
    with pytest.raises(OSError, match="no route"):
        pending.done()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_no_message_is_larger_than_mpi_can_count(dtype):
    """The message has 2^31 + 8 weights, which are one weight in memory."""
    weights = torch.ones(1, dtype=dtype).expand(2**31 + 8)
    sizes = []

    def start(part, rank, tag):
        sizes.append(part.nbytes)
        return SimpleNamespace(Test=lambda: True)

    messages = SimpleNamespace(world=SimpleNamespace(Isend=start, Irecv=start))
    for directions in (({1: weights}, {}), ({}, {1: weights})):
        sizes.clear()
        job = MPIMessages.swap(messages, *directions, 0)
        assert list(job) == []
        assert max(sizes) <= 2**30 and sum(sizes) == (2**31 + 8) * dtype.itemsize
