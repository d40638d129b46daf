"""Two learners swap small packets by Put in one crossing of the link: with no invitation and no acknowledgement.

The receiver sees for itself when a packet is whole. MPI's unified memory model lets the bytes of a Put appear in any
order, but a byte that has appeared stays. They replace zeros, so sums over a slot can only grow. A packet ends with a
seal that brings its sum to exactly WHOLE, and any missing byte that is not zero leaves the sum below that (a Berger
code). Unlike a hash, this cannot match by chance.

The sender knows without asking that a slot is free. Every learner has four slots for each other one, which are used in
turn, and two partners number their packets alike:

    the sender flushes packet n, and puts packet n + 2
    the receiver gets n + 2, clears the slot of n, and later puts its own packet n + 3
    the sender gets that, and may put n + 4 into the slot of n

Even and odd packets have separate windows, so that the flush of packet n need not wait for packet n + 1.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator
from typing import TYPE_CHECKING

import numpy as np

from horovod_dpsgd.gossip.transports.messages import MOVING
from horovod_dpsgd.gossip.transports.put_window import PutWindow

if TYPE_CHECKING:
    from mpi4py import MPI

SLOTS = 4  # half of them in each window
WHOLE = 2**64 - 1
TRAILER = np.dtype([("step", np.int64), ("nbytes", np.int64), ("seal", np.uint64)])


class Packets:
    """Slots for payloads of up to `capacity` bytes, which is equal on all learners. Creating them is collective."""

    def __init__(self, world: MPI.Intracomm, capacity: int) -> None:
        self._rank, self._slot_bytes = world.rank, _packet_bytes(capacity)
        nbytes = world.size * SLOTS // 2 * self._slot_bytes
        self.windows = [PutWindow(world, np.zeros(nbytes, np.uint8)) for _ in range(2)]
        self._swapped: Counter[int] = Counter()  # by rank. Not the step, which a restarted exchange repeats

    def swap(self, payload: np.ndarray, rank: int, step: int) -> Generator[float, None, np.ndarray]:
        """A job that sends a copy of some bytes to a learner, and returns that one's, valid until their next swap.

        Raises RuntimeError if the two differ in their step, or in the number of bytes.
        """
        number = self._swapped[rank]
        window, packet = self.windows[number % 2], _sealed(payload, step)
        yield from window.flush(rank)
        # At the end of the slot, so that the trailer has a fixed place
        yield from window.put(packet, rank, self._slot(self._rank, number).stop - len(packet))
        slot = window.memory[self._slot(rank, number)]
        while not _is_whole(slot):
            yield MOVING
            window.sync()
        window.memory[self._slot(rank, number - 2)] = 0
        window.sync()
        self._swapped[rank] += 1
        its_step, nbytes, _ = _trailer(slot).item()
        if (its_step, nbytes) != (step, len(payload)):
            raise RuntimeError(f"learner {rank} sent {nbytes} bytes for step {its_step}, not {len(payload)} for {step}")
        return slot[-len(packet) :][:nbytes]

    def _slot(self, sender: int, number: int) -> slice:
        """Return the place of a packet in its window."""
        index = (sender * SLOTS + number % SLOTS) // 2
        return slice(index * self._slot_bytes, (index + 1) * self._slot_bytes)


def _packet_bytes(payload_bytes: int) -> int:
    return -(-payload_bytes // 8) * 8 + TRAILER.itemsize


def _sealed(payload: np.ndarray, step: int) -> np.ndarray:
    packet = np.concatenate([payload, np.zeros(_packet_bytes(len(payload)) - len(payload), np.uint8)])
    trailer = _trailer(packet)
    trailer["step"], trailer["nbytes"] = step, len(payload)
    trailer["seal"] = WHOLE - _sum_before_seal(packet)
    return packet


def _is_whole(slot: np.ndarray) -> bool:
    seal: int = _trailer(slot)["seal"].item()
    return seal != 0 and seal + _sum_before_seal(slot) == WHOLE  # most polls need no sum


def _trailer(packet: np.ndarray) -> np.ndarray:
    return packet[-TRAILER.itemsize :].view(TRAILER)


def _sum_before_seal(packet: np.ndarray) -> int:
    return int(packet[:-8].view(np.uint32).sum(dtype=np.uint64))  # it cannot overflow below 16 GB
