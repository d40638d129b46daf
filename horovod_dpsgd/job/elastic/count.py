"""Count the steps of an asynchronous elastic job: the batches of all learners, divided by the number of places."""

from collections.abc import Sequence
from itertools import zip_longest

from horovod_dpsgd.job.elastic.mean import MeanIndex
from horovod_dpsgd.job.elastic.network import Network
from horovod_dpsgd.job.elastic.peer import Peer, Stage
from horovod_dpsgd.job.elastic.swap import MEAN, advance


class BatchCount:
    """Counts the batches of all learners, from which the job's step follows.

    `Status.batches` has the step from which the job began or resumed, then the batches of each place since.

    Only a place's learner increments its count. So the highest known count is right in any order of messages, and the
    batches of a dead learner stay counted. Counts from an earlier origin are ignored.

    Attributes:
        stops: The steps at which the script may take a mean. No learner jumps over one while others could be waiting
            there.
        saved_for: The value of `Status.saves` at the last save that this learner has taken part in.
    """

    def __init__(self, network: Network) -> None:
        self._network = network
        self.stops: set[int] = set()
        self.saved_for = 0
        self._can_save = False
        self._merged: dict[Peer, Sequence[int]] = {}  # the counts of each peer that need not be merged again

    @property
    def origin(self) -> int:
        return next(iter(self._network.status.batches), -1)

    @property
    def by_place(self) -> list[int]:
        counts = list(self._network.status.batches[1:])
        return counts + [0] * (self._network.options.places - len(counts))

    def restart(self, step: int) -> None:
        self._merged = dict.fromkeys(self._merged, ())
        self._network.note(batches=[step])

    def hear(self, batches: Sequence[int], step: int) -> None:
        """Merge another learner's counts, unless it has resumed from a checkpoint beyond this learner's `step`."""
        network = self._network
        with network.changed:
            if len(batches) in (1, 1 + network.options.places) and self.origin <= batches[0] <= step:
                own = network.status.batches if batches[0] == self.origin else ()
                network.set_status(batches=[*map(max, zip_longest(own, batches, fillvalue=0))])

    def hear_all(self, step: int) -> int:
        """Merge the counts in the others' statuses, and return the highest step that one of them has reached."""
        with self._network.changed:
            before = self._merged
            run_id = self._network.status.run_id
            peers = [peer for peer in self._network.peers.values() if peer.status.run_id == run_id]
            for peer in {*before, *peers}:  # one that has ended since has a count, too
                if peer.status.run_id == run_id and peer.status.batches is not before.get(peer):
                    self.hear(peer.status.batches, step)
            tables = ((peer, peer.status.batches) for peer in peers)
            self._merged = {peer: table if table and table[0] <= step else () for peer, table in tables}
        return max((peer.status.step for peer in peers if peer.status.stage >= Stage.TRAINING), default=0)

    def add_batch(self, step: int) -> int:
        """Count a batch of this learner, which it began at `step`, and return its next step."""
        network = self._network
        with network.changed:  # so that no save is acknowledged between choosing the step and reporting it
            furthest = self.hear_all(step)
            counts = self.by_place
            counts[network.status.place or 0] += 1
            self.stops = {stop for stop in self.stops if stop > step}
            reached = self.origin + sum(counts) // len(counts)
            if self._can_save and network.status.saves > self.saved_for:
                reached = min(reached, furthest)
            if self.stops:
                # A learner that is ahead has not waited at that stop, but may be waiting at its current step. The jump
                # ends one step before that, so that the script gets there with an ordinary step
                reached = min(reached, max(min(self.stops), furthest - 1))
            self._can_save = False
            reached = max(step, reached)
            network.note(batches=[self.origin, *counts], step=reached, jumped=max(0, reached - step - 1))
        return reached

    def is_save_due(self, step: int, wants_save: bool) -> bool:
        """Return whether to save now. Call it before each `add_batch`.

        All must save at the same step, or the save of one would meet the script's own mean on another. So a learner
        waits for a round trip, until the network's thread of every other has acknowledged the request. None goes
        beyond the furthest step from then on, and each saves when it has reached that step.
        """
        network = self._network
        self._can_save = True
        if wants_save and network.status.saves <= self.saved_for:
            network.announce(saves=self.saved_for + 1)
        if network.status.saves <= self.saved_for:
            return False

        def late() -> list[Peer]:
            return [peer for peer in network.training().values() if peer.status.saves <= self.saved_for]

        network.wait_for(lambda: not late(), lambda: f"{late()[0]} has not acknowledged a save", late=late)
        if step < self.hear_all(step):
            return False
        self.saved_for = network.status.saves
        return True

    def note_end(self, step: int) -> None:
        """Call it after the last batch of an epoch. The next mean then waits for the learners that are still in it."""
        advance(self._network, MEAN, list(MeanIndex(MeanIndex.last(self._network.status).stop, end=step)))

    def mean_index(self, step: int) -> list[int]:
        """Return the index before the next means. Learners reach them at different steps, so they are numbered instead.

        A learner skips a number if it trains on although it has passed the step at which others wait.
        """
        own = self._network.status
        indices = []
        for status in (own, *(peer.status for peer in self._network.training().values())):
            last = MeanIndex.last(status)
            is_over = status is own or status.step < step
            if last.calls:
                indices.append(MeanIndex(stop=last.stop + is_over))
            elif last.end > step and status is not own:  # this learner has yet to finish that epoch
                indices.append(MeanIndex(stop=last.stop))
            else:
                indices.append(last._replace(batch=last.batch + (last.metrics > 0 and is_over), metrics=0))
        return list(max(indices))
