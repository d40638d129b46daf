"""Jobs of the progress engine: how a learner notices that one has failed, and the size of its MPI messages."""

from types import SimpleNamespace

import pytest
import torch

from horovod_dpsgd.gossip.transports.engine import Pending
from horovod_dpsgd.gossip.transports.messages import MPIMessages


def test_a_job_that_fails_is_not_taken_for_done():
    """Otherwise the learner would mix weights that never arrived."""
    pending = Pending(1 / number for number in (1, 0))
    assert pending.advance() == 1 and not pending.done()
    assert pending.advance() is None
    with pytest.raises(ZeroDivisionError):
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
