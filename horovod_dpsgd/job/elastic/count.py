"""The step of an asynchronous elastic job: the number of batches of all learners, divided by the number of places."""

from collections.abc import Sequence
from itertools import zip_longest

from horovod_dpsgd.job.elastic.network import Network
from horovod_dpsgd.job.elastic.peer import Peer, Stage
from horovod_dpsgd.job.elastic.swap import MEAN

NOTICE = 2  # steps of a learner from its signal to the checkpoint: a partner may have begun the next step already


def next_save(network: Network, after: int, proposed: int | None) -> int | None:
    """Return the first save after `after` that a learner has announced, or None. See `Status.save_at`.

    proposed: if this learner wants a save, the one that it announces unless another learner has named one.
    """
    named = [network.status.save_at, *(peer.status.save_at for peer in network.training().values())]
    soonest = min((at for at in named if at > after), default=None)
    if proposed is not None and named[0] <= after:
        network.announce(save_at=soonest or proposed)
    return soonest


class BatchCount:
    """Keeps `Status.batches`: the step from which the job began or resumed, then the batches of each place since.

    Only a place's learner increments its count. So the highest known count is right in any order of messages, and the
    batches of a dead learner stay counted. Counts from an earlier origin are ignored.

    stops: the steps at which the script may take a mean. No learner jumps over one while others could be waiting there.
    saved_for: the last announced save that this learner has taken part in.
    """

    def __init__(self, network: Network) -> None:
        self._network = network
        self.stops: set[int] = set()
        self.saved_for, self._expects_save = 0, False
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
                network.set_status(batches=[*map(max, zip_longest(own, batches, fillvalue=0))])

    def _hear_all(self, step: int) -> int:
        """Merge the counts in the others' statuses, and return the highest step that one of them has reached."""
        with self._network.changed:
            before, self._peers = self._peers, tuple(self._network.peers.values())
            for peer in before + self._peers:  # one that has ended since has a count, too
                self.hear(peer.status.batches, step)
        return max((peer.status.step for peer in self._peers if peer.status.stage >= Stage.TRAINING), default=0)

    def add_batch(self, step: int) -> int:
        """Count a batch of this learner, which it began at `step`, and return its next step."""
        network = self._network
        with network.changed:
            furthest, counts = self._hear_all(step), self.by_place
            counts[network.status.place or 0] += 1
            network.note(batches=[self.origin, *counts])
        self.stops = {stop for stop in self.stops if stop > step}
        reached = self.origin + sum(counts) // len(counts)
        if self._expects_save:  # all save at the same step, so that the script's own means cannot come between
            reached, self._expects_save = min(reached, furthest), False
        if self.stops:
            # A learner that is ahead has not waited at that stop, but may be waiting at its current step. The jump
            # ends one step before that, so that the script gets there with an ordinary step
            reached = min(reached, max(min(self.stops), furthest - 1))
        if reached in self.stops:  # tell the others now, so that none begins a save before it has reached this step
            network.announce(step=reached)
        return max(step, reached)

    def is_save_due(self, step: int, wants_save: bool) -> bool:
        """Return whether to save now. Saves are announced in batches: with empty places a step lasts for many."""
        furthest, counts = self._hear_all(step), self.by_place
        batches = self.origin * len(counts) + sum(counts)
        due_at = next_save(self._network, self.saved_for, max(batches, self.saved_for) + NOTICE if wants_save else None)
        self._expects_save = wants_save or due_at is not None
        if due_at is None or batches < due_at or step < furthest:
            return False
        self.saved_for = due_at
        return True

    def mean_index(self, step: int) -> int:
        """Return the index of the next means. Learners reach them at different steps, so they are numbered instead.

        A learner skips an index if it trains on although it has passed the step at which others wait. It does not if
        they wait for an announced save, of which it may have heard a step too late.
        """
        index, own, may_skip = 0, self._network.status, step in self.stops or not self._expects_save
        for status in (own, *(peer.status for peer in self._network.training().values())):
            last, calls, *_ = status.sent.get(MEAN, [0, 0])
            is_over = status is own or (may_skip and status.step < step)
            index = max(index, last + (calls > 0 and is_over))
        return index
