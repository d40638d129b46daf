"""Send a partner a sketch of the latest gradients, and the profiles of Adam's second moment, now and then.

Sketches show which noise the learners share, and which tensors they use in the same steps. `profiles` has the rest.

Synchronous learners send a message before the step in which it is used, to a learner that mixes with this one in that
step. So it is on its way before the weights that this partner waits for anyway, and the result does not depend on
timing. `meeting` has one exception. In an elastic job, and between asynchronous learners, nobody waits for a message.
"""

from collections import defaultdict
from typing import NamedTuple

import torch
from torch import Tensor

from horovod_dpsgd.algorithms.rescaling import profiles
from horovod_dpsgd.algorithms.rescaling.rescaler import REFRESH_OFFSET, Rescaler
from horovod_dpsgd.algorithms.rescaling.signal import WINDOW
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.topology import Topology, is_doubling

EARLY_STEPS = 100  # in these, sketches are compared every WINDOW steps
LATE_SKETCH_PERIOD = 50
MPI_EAGER_BYTES = 3000  # MPI delivers messages up to this size without further calls by the sender
PIECE_FIELDS = {"number": int, "sketch_bytes": int, "subset": int, "piece": bytes, "is_last": bool}
MAX_WAITING_SKETCHES = 16  # they wait for the other learner's sketch of the same batches


class Message(NamedTuple):
    """What a learner sends to a partner at once.

    Attributes:
        number: The step that uses it. An asynchronous learner gives its own number of updates.
        sketch: The `rounded` sketch. It is empty if none is due.
        profiles: The profiles of some second moments.
    """

    number: int
    sketch: bytes
    profiles: profiles.Message


def is_due(topology: Topology, step: int) -> bool:
    """Return whether learners compare sketches at the end of `step`: the first that mixes after a sketch was made."""
    return topology.exchange(step) is not None and _since_sketch(step) < topology.local_steps


def are_profiles_due(topology: Topology, step: int) -> bool:
    """Return the same for profiles."""
    is_first_exchange = topology.exchange(step) is not None and (step - REFRESH_OFFSET) % WINDOW < topology.local_steps
    return is_first_exchange and profiles.have_begun(step)


def meeting(topology: Topology, step: int) -> tuple[Topology, int]:
    """Return the topology and the step whose partners exchange the messages of `step`.

    The period of `doubling` may divide the steps between two messages. Its profiles would then stay within pairs, so
    they take its distances in their own turn.
    """
    if is_doubling(topology):
        return topology.graph, step // max(WINDOW, topology.local_steps)
    return topology, step


def _since_sketch(step: int) -> int:
    return (step - REFRESH_OFFSET) % (WINDOW if step < EARLY_STEPS else LATE_SKETCH_PERIOD)


def rounded(sketch: Tensor) -> Tensor:
    """Return a sketch as it is sent, with one byte for each number."""
    return (127 * sketch / sketch.abs().amax(0)).nan_to_num(0).round().to(torch.int8)


class Sketches:
    """The messages that a synchronous learner sends and receives. Creating and closing it is collective.

    Args:
        rescaler: Makes this learner's sketches and profiles, and gets those of its partners.
        learners: The ranks that exchange them.
        topology: Decides who is whose partner.
        has_profiles: Whether any learner's optimizer has profiles. Otherwise messages are sent only for sketches.
    """

    def __init__(self, rescaler: Rescaler, learners: Learners, topology: Topology, has_profiles: bool) -> None:
        self._rescaler = rescaler
        self._learners = learners
        self._topology = topology
        self._has_profiles = has_profiles
        self._mailbox = learners.mailbox("sketch", PIECE_FIELDS)
        self._sent: int | None = None  # the number of the last message, until its step has ended
        self._pieces = defaultdict[int, list[bytes]](list)  # of incomplete messages, by sender
        self._arrived: list[Message] = []
        self._own: dict[int, Tensor] = {}  # the sketches that have not been compared, by number
        self._others: dict[int, bytes] = {}

    def begin(self, step: int) -> None:
        """Send the message for `step`, if one is due and has not been sent."""
        topology = self._topology
        rank = self._learners.rank
        has_sketch = is_due(self._topology, step)
        if self._sent != step and (has_sketch or (self._has_profiles and are_profiles_due(topology, step))):
            graph, turn = meeting(topology, step)
            receivers = [k for k in graph.partners(turn, rank) if graph.partner(turn, k) == rank]
            self._send(step, has_sketch, receivers)

    def end(self, step: int) -> None:
        """After the weights of `step` were mixed: give the rescaler the partner's message, if one is due."""
        self.begin(step)  # if the learners have jumped to this step
        if self._sent == step:
            self._sent = None
            rank = self._learners.rank
            graph, turn = meeting(self._topology, step)
            partner = graph.partner(turn, rank)
            if partner is not None:
                line = f"learner {rank} waits for the gradient sketch of learner {partner}"
                self._learners.wait_for(lambda: self._has_arrived(step) or not self._mailbox.is_reliable, lambda: line)
            self._use([message for message in self._arrived if message.number <= step])
            self._arrived = [message for message in self._arrived if message.number > step]
        self.begin(step + 1)

    def _send(self, number: int, has_sketch: bool, receivers: list[int]) -> None:
        self._sent = number
        sketch = b""
        subset, codes = self._rescaler.profiles.outgoing
        if has_sketch:
            waiting = [*self._own.items(), (number, self._rescaler.sketch)]
            self._own = dict(waiting[-MAX_WAITING_SKETCHES:])
            sketch = rounded(self._rescaler.sketch).numpy().tobytes()
        header = {"number": number, "sketch_bytes": len(sketch), "subset": subset}
        payload = sketch + codes
        size = MPI_EAGER_BYTES if self._learners.group.uses_mpi else max(1, len(payload))
        pieces = []
        for start in range(0, max(1, len(payload)), size):
            pieces.append(header | {"piece": payload[start : start + size], "is_last": start + size >= len(payload)})
        self._mailbox.swap([(piece, receiver) for receiver in receivers for piece in pieces])

    def _receive(self) -> bool:
        """Take one piece from the mailbox. Returns whether there was one."""
        received = self._mailbox.receive()
        if not received:
            return False
        sender, fields = received
        number, sketch_bytes, subset, piece, is_last = map(fields.get, PIECE_FIELDS)
        self._pieces[sender].append(piece)
        if is_last:
            payload = b"".join(self._pieces.pop(sender))
            sketch = payload[:sketch_bytes]
            codes = payload[sketch_bytes:]
            self._arrived.append(Message(number, sketch, profiles.Message(subset, codes)))
        return True

    def _has_arrived(self, step: int) -> bool:
        while not any(message.number == step for message in self._arrived):
            if not self._receive():
                return self._mailbox.is_lost
        return True

    def _use(self, messages: list[Message]) -> None:
        for message in self._learners.gather_local(messages)[0]:  # all ranks of a learner must take the same steps
            self._rescaler.profiles.receive(message.profiles)
            if message.sketch:
                self._others[message.number] = message.sketch
        for number in sorted(self._own.keys() & self._others.keys()):
            own = self._own.pop(number)
            other = self._others.pop(number)
            if len(other) == own.numel():
                self._rescaler.compare(own, torch.frombuffer(bytearray(other), dtype=torch.int8).view(own.shape))
        still_to_come = sorted(number for number in self._others if number > max(self._own, default=-1))
        self._others = {number: self._others[number] for number in still_to_come[:MAX_WAITING_SKETCHES]}

    def close(self) -> None:
        while self._learners.group.uses_mpi and self._mailbox.receive():
            pass  # a message for a step that never came, which MPI might deliver to a later mailbox
        self._mailbox.close()


class AsynchronousSketches(Sketches):
    """Each learner sends by its own number of updates, and then uses whatever has arrived.

    Two sketches are compared if they have the same number, since that is when scripts draw the same random numbers.
    Learners that are more than `MAX_WAITING_SKETCHES` sketches apart keep the estimates that they have.
    """

    def begin(self, step: int) -> None:
        pass

    def end(self, step: int) -> None:
        """Send a message if one is due, and give the rescaler those that have arrived.

        Args:
            step: The step by which this learner has chosen its last partner.
        """
        updates = self._rescaler.updates
        number = updates - (updates - REFRESH_OFFSET) % WINDOW  # when the rescaler made its last sketch and profiles
        if number < REFRESH_OFFSET or number == self._sent or self._topology.exchange(step) is None:
            return
        graph, turn = meeting(self._topology, step)
        partner = graph.partner(turn, self._learners.rank)
        has_sketch = _since_sketch(number) == 0
        has_news = has_sketch or bool(self._rescaler.profiles.outgoing.codes)
        receivers = [partner] if has_news and partner is not None else []
        self._send(number, has_sketch, receivers)
        self._mailbox.refresh()
        while self._receive():
            pass
        self._use(self._arrived)
        self._arrived = []
