"""Send a sketch of the latest gradients to a partner now and then, so that learners see which noise they share.

A sketch is sent before the step in which it is used, to a learner that mixes with this one in that step. So it is on
its way before the weights that this partner waits for anyway, and the result does not depend on timing. In an elastic
job nobody waits for a sketch.
"""

import torch
from torch import Tensor

from horovod_dpsgd.algorithms.rescaling.rescaler import FIRST, Rescaler
from horovod_dpsgd.algorithms.rescaling.signal import WINDOW
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.topology import Topology

EARLY, LATER = 100, 50  # sketches are compared every WINDOW steps in the first EARLY steps, and then every LATER steps
MPI_EAGER_BYTES = 3000  # MPI delivers messages up to this size without further calls by the sender
FIELDS = {"step": int, "piece": bytes, "is_last": bool}  # of a message


def is_due(topology: Topology, step: int) -> bool:
    """Return whether learners compare sketches at the end of `step`: the first that mixes after a sketch was made."""
    every = WINDOW if step < EARLY else LATER
    return topology.exchange(step) is not None and (step - FIRST) % every < topology.local_steps


def rounded(sketch: Tensor) -> Tensor:
    """Return a sketch as it is sent, with one byte for each number."""
    return (127 * sketch / sketch.abs().amax(0)).nan_to_num(0).round().to(torch.int8)


class Sketches:
    """The sketches that this learner sends and receives. Creating and closing it is collective."""

    def __init__(self, rescaler: Rescaler, learners: Learners, topology: Topology) -> None:
        self._rescaler, self._learners, self._topology = rescaler, learners, topology
        self._mailbox = learners.mailbox("sketch", FIELDS)
        self._sent: tuple[int, Tensor] | None = None  # for which step, and this learner's sketch
        self._pieces: dict[int, bytes] = {}  # of incomplete sketches, by sender
        self._arrived: dict[int, bytes] = {}  # by step

    def send(self, step: int) -> None:
        """Send the sketch for `step`, if one is due and has not been sent."""
        topology, rank = self._topology, self._learners.rank
        if not is_due(topology, step) or (self._sent and self._sent[0] == step):
            return
        self._sent = step, self._rescaler.sketch
        payload = rounded(self._rescaler.sketch).flatten().view(torch.uint8)
        for k in (k for k in topology.partners(step, rank) if topology.partner(step, k) == rank):
            pieces = payload.split(MPI_EAGER_BYTES) if self._learners.group.uses_mpi else [payload]
            for i, piece in enumerate(pieces, 1):
                self._mailbox.send({"step": step, "piece": piece.numpy().tobytes(), "is_last": i == len(pieces)}, k)

    def compare(self, step: int) -> None:
        """After the weights of `step` were mixed: let the rescaler compare the sketches, if that is due."""
        self.send(step)  # if the learners have jumped to this step
        if self._sent is None or self._sent[0] != step:
            return
        (_, own), self._sent, rank = self._sent, None, self._learners.rank
        partner = self._topology.partner(step, rank)
        if partner is not None:
            line = f"learner {rank} waits for the gradient sketch of learner {partner}"
            self._learners.wait_for(lambda: self._has_arrived(step) or not self._mailbox.is_reliable, lambda: line)
        other = self._learners.gather_local(self._arrived.get(step, b""))[0]  # all ranks must choose the same factors
        self._arrived = {due: sketch for due, sketch in self._arrived.items() if due > step}
        if other and len(other) == own.numel():
            self._rescaler.compare(own, torch.frombuffer(bytearray(other), dtype=torch.int8).view(own.shape))

    def _has_arrived(self, step: int) -> bool:
        while step not in self._arrived and (message := self._mailbox.receive()):
            sender, (due, piece, is_last) = message[0], map(message[1].get, FIELDS)
            self._pieces[sender] = self._pieces.get(sender, b"") + piece
            if is_last:
                self._arrived[due] = self._pieces.pop(sender)
        return step in self._arrived or self._mailbox.is_lost

    def close(self) -> None:
        while self._learners.group.uses_mpi and self._mailbox.receive():
            pass  # a sketch for a step that never came, which MPI might deliver to a later mailbox
        self._mailbox.close()
