"""Swap small packets by Put in one crossing of the link, with no invitation and no acknowledgement.

The receiver sees for itself when a packet is whole. MPI's unified memory model lets the bytes of a Put appear in any
order, but a byte that has appeared stays. They replace zeros, so sums over a slot can only grow. A packet ends with a
seal that brings its sum to exactly WHOLE, and any missing byte that is not zero leaves the sum below that (a Berger
code). Unlike a hash, this cannot match by chance.

The sender knows without asking that a slot is free. Every learner has a ring of F + 2 slots for each other one, and two
partners number their packets alike. A Put may be incomplete until it is flushed, even if its packet looks whole. A
Flush can take a round trip, so only every F-th packet is preceded by one:

    the sender has flushed packet n - F when it puts packet n
    the receiver gets n, clears the slot of n - F, and later puts its own packet n + 1
    the sender gets that, and may put n + 2 into the cleared slot
"""

import math
from collections import Counter
from collections.abc import Generator

import numpy as np

from horovod_dpsgd.gossip.transports.messages import MOVING
from horovod_dpsgd.gossip.transports.put_window import PutWindow
from horovod_dpsgd.job.learners import Learners

MIN_SLOTS = 4
MAX_SLOTS = 18
MAX_WINDOW_BYTES = 2**27
MAX_PAYLOAD_BYTES = 2**22  # more takes TCP several round trips anyway
WHOLE = 2**64 - 1
TRAILER = np.dtype([("step", np.int64), ("nbytes", np.int64), ("seal", np.uint64)])


def largest_payload(learners: int) -> int:
    """Return the bytes that a packet can hold in a job of this many learners."""
    return min(MAX_PAYLOAD_BYTES, MAX_WINDOW_BYTES // (MIN_SLOTS * learners))


class Packets:
    """Swaps small payloads with other learners, through rings of slots in a window. Creating it is collective.

    Args:
        learners: The ranks that may swap with each other.
        capacity: The bytes of the largest payload. It must be equal on all learners.
    """

    def __init__(self, learners: Learners, capacity: int) -> None:
        self._rank = learners.rank
        self._slot_bytes = _packet_bytes(capacity)
        fitting = MAX_WINDOW_BYTES // (learners.size * self._slot_bytes)
        self._slots = min(max(fitting, MIN_SLOTS), MAX_SLOTS)
        self.window = PutWindow(learners, learners.size * self._slots * self._slot_bytes, "packets")
        self._swapped: Counter[int] = Counter()  # by rank. Not the step, which a restarted exchange repeats

    def swap(self, payload: np.ndarray, rank: int, step: int) -> Generator[float, None, np.ndarray]:
        """Return a job that sends a copy of some bytes to a learner, and returns that learner's bytes.

        They are valid until the next swap of the same two learners.

        Raises:
            RuntimeError: If the two differ in their step, or in the number of bytes.
        """
        window = self.window
        number = self._swapped[rank]
        packet = _sealed(payload, step)
        if number % (self._slots - 2) == 0:  # every F-th packet
            yield from window.flush(rank)
        # At the end of the slot, so that the trailer has a fixed place
        offset = self._slot(self._rank, number).stop - len(packet)
        yield from window.put(packet, rank, offset)

        slot = window.memory[self._slot(rank, number)]
        while not _is_whole(slot):
            yield MOVING
            window.sync()
        window.memory[self._slot(rank, number + 2)] = 0  # in a ring of F + 2 slots, that of packet n - F
        window.sync()
        self._swapped[rank] += 1

        its_step, nbytes, _ = _trailer(slot).item()
        if (its_step, nbytes) != (step, len(payload)):
            raise RuntimeError(f"learner {rank} sent {nbytes} bytes for step {its_step}, not {len(payload)} for {step}")
        its_packet = slot[-len(packet) :]
        return its_packet[:nbytes]

    def _slot(self, sender: int, number: int) -> slice:
        """Return the place of a packet in the window."""
        index = sender * self._slots + number % self._slots
        return slice(index * self._slot_bytes, (index + 1) * self._slot_bytes)


def _packet_bytes(payload_bytes: int) -> int:
    padded = 8 * math.ceil(payload_bytes / 8)  # aligns the trailer
    return padded + TRAILER.itemsize


def _sealed(payload: np.ndarray, step: int) -> np.ndarray:
    """Return a packet: the payload, padding, and the trailer."""
    rest = np.zeros(_packet_bytes(len(payload)) - len(payload), np.uint8)
    packet = np.concatenate([payload, rest])
    trailer = _trailer(packet)
    trailer["step"] = step
    trailer["nbytes"] = len(payload)
    trailer["seal"] = WHOLE - _sum_before_seal(packet)
    return packet


def _is_whole(slot: np.ndarray) -> bool:
    seal: int = _trailer(slot)["seal"].item()
    return seal != 0 and seal + _sum_before_seal(slot) == WHOLE  # most polls need no sum


def _trailer(packet: np.ndarray) -> np.ndarray:
    return packet[-TRAILER.itemsize :].view(TRAILER)


def _sum_before_seal(packet: np.ndarray) -> int:
    return int(packet[:-8].view(np.uint32).sum(dtype=np.uint64))  # it cannot overflow below 16 GB
