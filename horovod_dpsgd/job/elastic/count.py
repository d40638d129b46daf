"""The step of an asynchronous elastic job: the number of batches of all learners, divided by the number of places."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import zip_longest

from horovod_dpsgd.job.elastic.network import Network
from horovod_dpsgd.job.elastic.peer import Peer, Stage


class BatchCount:
    """Keeps `Status.batches`: the step from which the job began or resumed, then the batches of each place since.

    Only a place's learner increments its count. So the highest known count is right in any order of messages, and the
    batches of a dead learner stay counted. Counts from an earlier origin are ignored.

    stops: the steps at which the script may take a mean. No learner jumps over one while others could be waiting there.
    """

    def __init__(self, network: Network) -> None:
        self._network = network
        self.stops: set[int] = set()
        self._peers: tuple[Peer, ...] = ()

    @property
    def origin(self) -> int:
        return next(iter(self._network.status.batches), -1)

    @property
    def by_place(self) -> list[int]:
        counts = list(self._network.status.batches[1:])
        return counts + [0] * (self._network.options.places - len(counts))

    def restart(self, step: int) -> None:
        self._network.note(batches=[step])

    def hear(self, batches: Sequence[int], step: int) -> None:
        """Merge another learner's counts, unless it has resumed from a checkpoint beyond this learner's `step`."""
        network = self._network
        with network.changed:
            if batches and self.origin <= batches[0] <= step:
                own = network.status.batches if batches[0] == self.origin else ()
                # Not with `note`, which would signal that the script does not hang
                network.status = network.status._replace(batches=[*map(max, zip_longest(own, batches, fillvalue=0))])

    def furthest(self) -> int:
        """Return the highest step that another learner is known to have reached."""
        return max((peer.status.step for peer in self._peers if peer.status.stage >= Stage.TRAINING), default=0)

    def add_batch(self, step: int) -> int:
        """Count a batch of this learner, which it began at `step`, and return its next step."""
        network = self._network
        with network.changed:
            before, self._peers = self._peers, tuple(network.peers.values())
            for peer in before + self._peers:  # one that has ended since has a count, too
                self.hear(peer.status.batches, step)
            counts = self.by_place
            counts[network.status.place or 0] += 1
            network.note(batches=[self.origin, *counts])
            saves = [peer.status.save_at for peer in self._peers] + [network.status.save_at]
        self.stops = {stop for stop in self.stops if stop > step}
        stop = min([*self.stops, *(at for at in saves if at > step)], default=None)
        reached = self.origin + sum(counts) // len(counts)
        if stop is not None:
            # A learner that is ahead has not waited at that stop, but may be waiting at its current step. The jump
            # ends one step before that, so that the script gets there with an ordinary step
            reached = min(reached, max(stop, self.furthest() - 1))
        return max(step, reached)
