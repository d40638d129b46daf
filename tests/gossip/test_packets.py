"""Packets under the most awkward MPI that the standard allows: bytes arrive in any order, or only when flushed."""

import sys
from types import SimpleNamespace

import numpy as np
import pytest

from horovod_dpsgd.gossip.transports import packets, put_window
from horovod_dpsgd.gossip.transports.packets import Packets
from horovod_dpsgd.topology import Matching

CAPACITY = 21


class LateWindow:
    """Stands for MPI.Win. comm.windows: that of each rank. late: the (rank, offset, byte) yet to arrive."""

    model = "unified"

    def __init__(self, memory, comm):
        self.memory, self.late, self.flushes, self._windows = memory, [], 0, comm.windows
        comm.windows.append(self)
        self.Lock = self.Sync = lambda *_: None
        self.Get_name = lambda: ""

    def Rput(self, data, rank, offset):  # noqa: N802
        self.late += [(rank, offset + i, byte) for i, byte in enumerate(data)]
        return SimpleNamespace(Test=lambda: True)

    def Flush(self, rank):  # noqa: N802
        self.flushes += 1
        self.deliver(lambda target, _: target == rank)

    def deliver(self, arrives):
        late, self.late = self.late, []
        for rank, offset, byte in late:
            if arrives(rank, byte):
                self._windows[rank].memory[offset] = byte
            else:
                self.late.append((rank, offset, byte))


@pytest.fixture
def job(monkeypatch):
    """The Packets of four learners, and their MPI windows."""
    mpi = SimpleNamespace(Win=SimpleNamespace(Create=LateWindow), WIN_UNIFIED="unified", LOCK_SHARED=0, MODE_NOCHECK=0)
    monkeypatch.setitem(sys.modules, "mpi4py", SimpleNamespace(MPI=mpi))
    monkeypatch.setattr(packets, "MAX_SLOTS", 5)
    windows = []
    world = SimpleNamespace(windows=windows)
    ranks = [SimpleNamespace(rank=rank, size=4, nodes=1, world=world, gather=lambda own, _: [own]) for rank in range(4)]
    return [Packets(learners, CAPACITY) for learners in ranks], windows


def payload(rank, step):
    return np.random.default_rng([rank, step]).choice(np.array([0, 1, 255], np.uint8), step % (CAPACITY + 1))


def swaps(own, rank, steps):
    for step in steps:
        (partner,) = Matching(4).partners(step, rank)
        received = yield from own.swap(payload(rank, step), partner, step)
        assert np.array_equal(received, payload(partner, step))


@pytest.mark.parametrize(("chance", "flush_after"), [(0.3, float("inf")), (0, -1)], ids=["any order", "when flushed"])
def test_random_partners_get_whole_packets_of_the_right_step(job, monkeypatch, chance, flush_after):
    monkeypatch.setattr(put_window, "FLUSH_AFTER", flush_after)
    (learners, windows), random = job, np.random.default_rng(0)
    running = {rank: swaps(own, rank, [*range(40), *range(30, 60)]) for rank, own in enumerate(learners)}  # a restart
    for rank in random.integers(4, size=3000):
        if rank in running and next(running[rank], None) is None:
            del running[rank]
        learners[rank].window.progress()
        for window in windows:  # nobody waits for zeros, which could spoil a later packet
            window.deliver(lambda _, byte: random.random() < (chance if byte else chance / 30))
    assert not running


def test_a_swap_takes_one_crossing_and_few_are_flushed(job):
    (first, second, *_), windows = job
    for step in range(10):
        pair = [first.swap(payload(0, step), 1, step), second.swap(payload(1, step), 0, step)]
        assert all([next(swap) for swap in pair])
        for window in windows:
            window.deliver(lambda *_: True)
        assert [next(swap, None) for swap in pair] == [None, None]
    assert windows[0].flushes == 3


def test_a_packet_that_lacks_any_byte_is_not_whole():
    packet = packets._sealed(np.full(CAPACITY, 255, np.uint8), 70_000)
    assert packets._is_whole(packet)
    for missing in packet.nonzero()[0]:
        assert not packets._is_whole(packet * (np.arange(len(packet)) != missing))


@pytest.mark.parametrize(("nbytes", "step"), [(3, 7), (20, 8)])
def test_a_packet_of_another_size_or_step_is_an_error(job, nbytes, step):
    (first, second, *_), windows = job
    next(first.swap(np.ones(nbytes, np.uint8), 1, step))
    windows[0].Flush(1)
    with pytest.raises(RuntimeError, match=f"learner 0 sent {nbytes} bytes for step {step}, not 20 for 7"):
        next(second.swap(np.ones(20, np.uint8), 0, 7))
