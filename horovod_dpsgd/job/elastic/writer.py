"""Choose the first learner, which writes the results, and track whether it has written them.

One rule, `choose_writer`, decides after every step and every mean of the weights. A learner whose script reads
`is_first` as False relies on the first learner to do that part of the script. The first learner confirms it by
reaching its next mean, its next step or its end. A job succeeds only if nothing after its last step is unconfirmed.
"""

import json
import logging
import traceback
import zlib
from collections.abc import Collection
from typing import NamedTuple

from horovod_dpsgd.job.elastic import records
from horovod_dpsgd.job.elastic.network import Network
from horovod_dpsgd.job.elastic.peer import Peer, Stage, Status
from horovod_dpsgd.job.elastic.swap import MEAN

log = logging.getLogger(__name__)

NOBODY = -1  # as the `writer` of a `Block`
UNWRITTEN = "nobody was first in the last averaged() block, since its writer was cut off in the mean"


class Candidate(NamedTuple):
    """A learner that could write. Candidates sort by their claim to it.

    The one that has trained longest comes first, because a replacement lacks the script's variables, such as its best
    loss.
    """

    is_broken: bool
    generation: int
    place: int
    step: int

    @classmethod
    def of(cls, status: Status) -> Candidate:
        return cls(status.has_diverged, status.generation, status.place or 0, status.step)


def _priority(group: Collection[Candidate]) -> tuple[int, int, int, int, int]:
    """Return numbers by which groups sort: the one that writes comes first."""
    best = min(group)
    return -len(group), -max(each.step for each in group), int(best.is_broken), best.generation, best.place


class Claim(NamedTuple):
    """The contents of `Status.claim`: a mean, and the `_priority` of the group with which a learner has taken it.

    Learners that have lost their links take the same mean in several groups. If each took all the others for one larger
    group, nobody would write.

    Attributes:
        stop, calls: Of the `MeanIndex` of the weights. The means of numbers that follow change only the group.
        is_of_save: Whether the library has taken it for a checkpoint. The script's next mean may have the same index.
        minus_size, minus_step: The group's size and highest step, negated so that the larger ones sort first.
        is_broken, generation, place: Of the group's best member.
    """

    stop: int = 0
    calls: int = 0
    is_of_save: int = 0
    minus_size: int = 0
    minus_step: int = 0
    is_broken: int = 0
    generation: int = 0
    place: int = 0

    @classmethod
    def of(cls, status: Status) -> Claim:
        return cls(*status.claim[: len(cls._fields)])

    @property
    def mean(self) -> tuple[int, int, int]:
        return self.stop, self.calls, self.is_of_save


def choose_writer(members: Collection[Candidate], absent: Collection[Candidate] = (), quorum: int = 1) -> int | None:
    """Return the place of the member that writes a mean, or None if none may.

    The members need the quorum, and must outnumber the absent learners. Of two equal groups the one with more steps
    writes, and else the one with the better claim.

    Args:
        absent: The learners that lack the mean.
    """
    if len(members) < quorum or (absent and _priority(absent) < _priority(members)):
        return None
    return min(members).place


class Block(NamedTuple):
    """The contents of `Status.block`: the index of a block's mean, and the place that this learner expects to write."""

    stop: int = 0
    calls: int = 0
    writer: int | None = None

    @classmethod
    def of(cls, status: Status) -> Block:
        return cls(*status.block[: len(cls._fields)])


def is_unwritten(blocks: dict[int | None, Block]) -> bool:
    """Return whether the latest of these blocks, by place, was left only to learners that have not written it.

    A writer that is cut off at the very end of a mean repeats it alone, and yields. The others have finished that mean,
    and rely on it.
    """
    latest = max((block[:2] for block in blocks.values()), default=None)
    writers = {place: block.writer for place, block in blocks.items() if block[:2] == latest}
    expected = set(writers.values()) - {NOBODY}
    return bool(expected) and all(place in writers and writers[place] != place for place in expected)


class WriterError(NamedTuple):
    """The contents of `Status.writer_error`. Of two, the job keeps the greater. A checksum of 0 stands for no error."""

    step: int = 0
    checksum: int = 0

    @classmethod
    def of(cls, status: Status) -> WriterError:
        return cls(*status.writer_error[: len(cls._fields)])


# The writing that this learner's script has left to others: by the index of the last mean before it, the learner that
# was first then, or None if nobody was
PendingWrites = dict[tuple[int, ...], Peer | None]


class WriterRole:
    """Follows who is first, as this learner sees it. Its own role is `Status.is_first`.

    Attributes:
        is_writing: Whether the script has taken a mean of the weights since the last step, and then read `is_first` as
            True.
    """

    def __init__(self, network: Network) -> None:
        self._network = network
        self._members: list[Candidate] = []  # of the last step or mean
        self._claim: Claim | None = None  # that of these members after a mean, and None after a step
        self._quorum = 1  # that they need
        self._partners: dict[int, int | None] = {}  # the places of those that it has taken steps with, by start time
        self._others: dict[int, Peer] = {}  # the training learners at the last step or mean, by place
        self._last_at: dict[int, Peer] = {}  # by place, the last learner that has trained there, even if it is lost
        self._first: Peer | None = None
        self._chosen: int | None = None  # the first learner's place, which is known even if it is lost
        self._pending: PendingWrites = {}  # since the last step
        self._earlier_pending: PendingWrites = {}  # of the last `averaged()` block before the last step
        self._warned_of: Block | None = None
        self._unsaved_stop: int | None = None  # of the final checkpoint, if this learner's group had no writer for it
        self._has_averaged = False  # whether the script has taken a mean of the weights since the last step
        self.is_writing = False
        network.set_status(writer_error=json.loads(network.record.latest(records.WRITER_ERROR) or "[]"))

    def note_step(self, training: dict[int, Peer]) -> None:
        """Call it after a step, with the other training learners by place."""
        own = self._network.status
        statuses = [own]
        for peer in training.values():
            # If this learner has resumed the job from a later checkpoint, others must catch up before they can write
            if peer.status.step >= own.resumed:
                statuses.append(peer.status)
        self._others = training
        self._last_at |= training
        self._members = [Candidate.of(status) for status in statuses]
        self._claim = None
        self._quorum = 1  # after a step the quorum is that of the links, which `Lifecycle` waits for
        self._partners |= {status.born: status.place for status in statuses}
        self._end_writing()
        self._warn_if_unwritten()

    def _end_writing(self) -> None:
        """Settle what the script has written, or has left to others, between the last two steps."""
        if self.is_writing:  # the script has reached another step, so its writing has succeeded
            self._clear_error()
        # The last `averaged()` block may turn out to be the job's result, so follow it until its writer confirms it
        if self._has_averaged and self._pending:
            self._earlier_pending = self._pending
        unconfirmed = self._unconfirmed(self._earlier_pending)
        self._earlier_pending = {index: writer for index, writer in unconfirmed.items() if writer}
        self._pending = {}
        self._unsaved_stop = None
        self._has_averaged = False
        self.is_writing = False

    def note_mean(self, members: list[Candidate], training: dict[int, Peer], is_of_weights: bool) -> None:
        """Call it after a mean of the weights, and after the means of numbers that follow before the next step."""
        self._members = members
        self._quorum = self._network.options.quorum
        self._others = training
        if is_of_weights and not self._network.saving_what:  # the library's own saves do not count
            self._has_averaged = True
        stop, calls, *_ = self._network.status.sent[MEAN]
        mean = stop, calls, int(bool(self._network.saving_what))
        if self._claim and not is_of_weights:  # groups take these at their own pace, and must still find their rivals
            mean = self._claim.mean
        self._claim = Claim(*mean, *_priority(members))
        if len(members) < self._count_places():
            self._network.set_status(claim=list(self._claim))
            if self._outsiders():  # a learner that is lost gets the status when it reconnects
                self._network.announce()

    def _count_places(self) -> int:
        return len(set(self._partners.values()))

    def decide(self, may_write: bool = True) -> bool:
        """Apply the rule to the last step or mean, and the present links. Return whether this one is first."""
        network = self._network
        outsiders = self._outsiders()
        absent = [Candidate.of(status) for status in outsiders if not self._is_rival(Claim.of(status))]
        place = None if self._is_outranked(outsiders) else choose_writer(self._members, absent, self._quorum)
        self._first = self._rival_writer(outsiders) if place is None else self._others.get(place)
        self._chosen = self._first.status.place if self._first else place
        is_first = may_write and place == network.status.place and network.status.stage >= Stage.TRAINING
        network.note(is_first=is_first)
        return is_first

    def wait_for_majority(self) -> None:
        """Give most of the job time to reconnect, if the last mean lacks it and this learner would write that mean.

        If only their connections were reset, the others have taken a mean of their own, and write it.
        """
        network = self._network
        may_be_result = self._has_averaged or network.saving_what == "final"
        is_minority = 2 * len(self._members) < self._count_places()
        is_chosen = choose_writer(self._members, quorum=self._quorum) == network.status.place

        def is_settled() -> bool:
            return self._is_outranked(self._outsiders()) or not network.may_reconnect()

        if may_be_result and is_minority and is_chosen:
            network.wait_for(is_settled, lambda: f"learner {network.status.place} waits for others to reconnect")

    def is_best_member(self) -> bool:
        """Return whether this learner has the best claim among those of the last step or mean."""
        return choose_writer(self._members) == self._network.status.place

    def _outsiders(self) -> list[Status]:
        """Return the former partners that are still linked, but took no part in the last step or mean."""
        with self._network.changed:
            linked = [peer.status for peer in self._network.peers.values()]
        places = {member.place for member in self._members}
        partners = [status for status in linked if status.born in self._partners]
        return [status for status in partners if status.stage >= Stage.TRAINING and status.place not in places]

    def _is_rival(self, claim: Claim) -> bool:
        """Return whether the claim is that of another group with the last mean, which has a writer of its own.

        Learners that have lost links in a mean may have different members, and yet name the same writer.
        """
        has_own_writer = all(member.place != claim.place for member in self._members)
        return self._claim is not None and claim.mean == self._claim.mean and has_own_writer

    def _better_claims(self, outsiders: list[Status]) -> list[Claim]:
        rivals = filter(self._is_rival, map(Claim.of, outsiders))
        return [claim for claim in rivals if self._claim and claim < self._claim]

    def _is_outranked(self, outsiders: list[Status]) -> bool:
        return bool(self._better_claims(outsiders))

    def _rival_writer(self, outsiders: list[Status]) -> Peer | None:
        """Return the learner that writes the last mean for another group, if there is one."""
        best = min(self._better_claims(outsiders), default=None)
        if best:
            return self._last_at.get(best.place) if -best.minus_size >= self._quorum else None
        for status in outsiders:  # they may have gone on to another mean, with another claim
            if self._claim and Block.of(status) == (self._claim.stop, self._claim.calls, status.place):
                return self._last_at.get(Candidate.of(status).place)
        return None

    def has_rival_writer(self) -> bool:
        return self._rival_writer(self._outsiders()) is not None

    def note_read(self, is_first: bool) -> None:
        """Call it when the script reads `is_first`. The library repeats its own saves, so those reads do not count."""
        if self._network.status.stage == Stage.TRAINING and not self._network.saving_what:
            if self._has_averaged:
                self._earlier_pending = {}  # this block's result replaces that of the earlier one
                self.is_writing |= is_first
                self._publish_block()
            if not is_first:
                self._pending[tuple(self._network.status.sent[MEAN])] = self._first

    def _publish_block(self) -> None:
        assert self._claim is not None
        own = self._network.status.place
        left_to = NOBODY if self._chosen in (None, own) else self._chosen
        self._network.set_status(block=[self._claim.stop, self._claim.calls, own if self.is_writing else left_to])

    def _is_block_unwritten(self) -> bool:
        own = self._network.status
        with self._network.changed:
            linked = [peer.status for peer in self._network.peers.values() if peer.status.run_id == own.run_id]
        return is_unwritten({status.place: Block.of(status) for status in (own, *linked) if status.block})

    def _warn_if_unwritten(self) -> None:
        block = Block.of(self._network.status)
        if block != self._warned_of and block.writer == NOBODY and self._is_block_unwritten():
            self._warned_of = block
            log.warning(UNWRITTEN, extra={"event": "unwritten block"})

    def note_final_save(self, has_writer: bool) -> None:
        """Call it after the final checkpoint, with whether a member of this learner's group has written it."""
        stop = self._claim.stop if self._claim else 0
        self._unsaved_stop = None if has_writer else stop
        if has_writer:
            self._network.set_status(saved_stop=stop)

    def _lacks_final_save(self) -> bool:
        """Another group's claim is no proof of a save, since that group may have yielded too."""
        saved = [peer.status.saved_stop for peer in self._network.peers.copy().values()]
        return self._unsaved_stop is not None and self._unsaved_stop not in saved

    def wait_for_confirmation(self) -> bool:
        """Return whether the first learner has done all that was left to it since the last step."""
        network = self._network

        def awaited() -> list[Peer]:
            self._pending = self._unconfirmed(self._pending)
            writers = [peer for index, peer in self._pending.items() if peer and not _has_declined(peer.status, index)]
            # One that has gone back to joining will not write, and may be waiting for this learner's state
            return [peer for peer in writers if peer.trains or (peer.is_lost and network.may_reconnect())]

        network.wait_for(lambda: not awaited(), lambda: f"{awaited()[0]} has not finished writing", late=awaited)
        return not self._pending and not self._lacks_final_save()

    def has_lost_earlier_block(self) -> bool:
        """Return whether the writer of the last `averaged()` block was lost or cut off in it, and steps followed."""
        return bool(self._unconfirmed(self._earlier_pending)) or self._is_block_unwritten()

    def _unconfirmed(self, writes: PendingWrites) -> PendingWrites:
        """Return the writes whose writer has not reached its next mean, its next step or its end."""
        unconfirmed: PendingWrites = {}
        for index, writer in writes.items():
            current = self._reconnected(writer) if writer else None
            if not _has_passed(current, index):
                unconfirmed[index] = current
        return unconfirmed

    def _reconnected(self, peer: Peer) -> Peer:
        """Return the new `Peer` of a learner that has reconnected, or else `peer`."""
        with self._network.changed:
            for new in self._network.peers.values():
                if new.status.born == peer.status.born:
                    return new
        return peer

    def note_error(self, error: BaseException) -> bool:
        """Tell the job if the script has raised `error` in writing. Returns whether the previous writer did so too."""
        if not self.is_writing:
            return False
        lines = [line for _, line in traceback.walk_tb(error.__traceback__)]
        checksum = 1 + zlib.crc32(repr((type(error).__name__, lines)).encode())
        previous = WriterError.of(self._network.status)
        current = WriterError(self._network.status.step, checksum)
        self._network.announce(writer_error=list(current))
        self._network.record.set(records.WRITER_ERROR, list(current))  # in case all learners restart
        return previous.checksum == checksum

    def _clear_error(self) -> None:
        """Note that the writing before the last step has succeeded, unless the job knows of a later error."""
        status = self._network.status
        success = WriterError(status.step - 1)
        if status.writer_error and success > WriterError.of(status):
            self._network.set_status(writer_error=list(success))


def _has_declined(status: Status, index: tuple[int, ...]) -> bool:
    """Return whether a learner has left the block before this index of a mean to nobody."""
    block = Block.of(status)
    return block.writer == NOBODY and block.stop == index[0] and block[:2] <= index


def _has_passed(writer: Peer | None, index: tuple[int, ...]) -> bool:
    if writer is None or _has_declined(writer.status, index):
        return False
    return writer.status.stage >= Stage.FINISHED or tuple(writer.status.sent.get(MEAN, ())) > index
