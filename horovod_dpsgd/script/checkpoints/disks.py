"""The checkpoints of a fixed group, whose hosts may have a disk each. The newest wins, whichever disk holds it.

Only a mean that was deleted from the disk of rank 0 does not: that is how a user starts over, or goes back.

An elastic job needs none of this: each of its learners loads what it has, and `Joining` finds the newest.
"""

import logging
from collections.abc import Callable
from typing import Any, NamedTuple

from horovod_dpsgd.errors import DataError, MachineError
from horovod_dpsgd.job.disks import Disks, warn_if_lost_at_requeue
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.script.checkpoints import local_files
from horovod_dpsgd.script.checkpoints.folder import CheckpointFolder, NoneIntact
from horovod_dpsgd.script.state.state_sync import DECENTRALIZED, from_root

log = logging.getLogger(__name__)

READING = "reading a checkpoint"


class Found(NamedTuple):
    """A checkpoint that a rank has loaded. Of two, the one with the greater `age` is newer."""

    batches: int
    is_mean: bool
    job: str | None
    step: int
    names: list[str]

    @property
    def age(self) -> tuple[int, bool]:
        return self.batches, self.is_mean

    def is_saved_with(self, other: Found) -> bool:
        return self.age == other.age and self.job == other.job


class GroupFolder:
    """The folder of `checkpointing()` on all disks. Creating it proves that it works, and is collective.

    Args:
        folder: This rank's view of it.
        learner: The number of this rank's learner.
        is_needed: Whether this rank's folder must work. Otherwise its disk is only read, with a warning.

    Attributes:
        is_writer: Whether this rank writes the means of its disk.
        has_loaded_mean: Whether `load` has returned a mean.
    """

    def __init__(self, folder: CheckpointFolder, ranks: Learners, learner: int, is_needed: bool) -> None:
        self._folder = folder
        self._ranks = ranks
        self._state: Any = None  # what this rank has read itself, during `load`
        self.has_loaded_mean = False
        problems = ranks.gather(ranks.all_or_none(lambda: self._prove(is_needed), "proving the folder"))
        if any(problems) and ranks.rank == 0:
            log.warning("%s. Only the other disks get checkpoints", ranks.first_problem(problems))
        self._is_writable = not problems[ranks.rank]
        self._keeper_of = ranks.gather(self._find_keeper([not problem for problem in problems]))
        self._is_keeper = self._keeper_of[ranks.rank] == ranks.rank
        self.is_writer = self._is_keeper and self._is_writable
        # If the ranks name their folders differently, deleting one says nothing about the others
        self._has_copies = any(self._keeper_of) and len(set(ranks.gather(folder.path.name))) == 1
        learner_of = ranks.gather(learner)
        self._leader_of = [learner_of.index(each) for each in learner_of]
        warn_if_lost_at_requeue(folder.path, ranks)

    def _prove(self, is_needed: bool) -> str:
        """Return why this rank cannot save, or an empty string."""
        try:
            self._folder.prove()
        except MachineError as error:
            if is_needed:
                raise
            return str(error)
        return ""

    def _find_keeper(self, can_write: list[bool]) -> int:
        """Return the first rank of this rank's disk. One that cannot write cannot tell, and answers for itself."""
        ranks = self._ranks
        members = [rank for rank in range(ranks.size) if can_write[rank]] if self._is_writable else [ranks.rank]
        group = ranks if all(can_write) else ranks.among(members)
        if not self._is_writable or group.size == 1:
            return ranks.rank
        return members[Disks.find(self._folder.path, group).keeper_of[group.rank]]

    def load(self, batches: int) -> Any:
        """Return this rank's state from the newest checkpoint above `batches` on any disk, or None. Collective."""
        batches = max(self._ranks.gather(batches, READING))  # rank 0 alone may have loaded by hand
        found = self._ask_disks(batches)
        if self._discard_deleted(found, found[0].batches if 0 in found else batches):
            self._state = None
            found = self._ask_disks(batches)
        if not found:
            return None
        root = max(found, key=lambda rank: found[rank].age)
        self._report(found, root)
        self.has_loaded_mean = found[root].is_mean

        # The copies of a mean have the optimizer states of different learners. All take the same one, since the ranks
        # of a learner must agree, however the hosts are arranged now. Only local files are each learner's own
        source_of = [root] * self._ranks.size
        for rank, leader in enumerate(self._leader_of):
            if not self.has_loaded_mean and leader in found and found[leader].is_saved_with(found[root]):
                source_of[rank] = leader
        return self._take_from(source_of, found)

    def note_saved(self, batches: int) -> None:
        """Call it after a save, so that a later start can tell whether this checkpoint was deleted."""
        if self._ranks.rank == 0 and self._has_copies:
            self._folder.note_saved(batches)

    def _discard_deleted(self, found: dict[int, Found], batches_of_first: int) -> bool:
        """Put aside the copies of what was deleted from rank 0's disk. Return whether there are any. Collective."""
        ranks = self._ranks
        means = [rank for rank in found if self._keeper_of[rank] and found[rank].is_mean]  # local files are no copies
        newer = [rank for rank in means if found[rank].batches > batches_of_first]
        if not newer:
            return False
        was_deleted = self._folder.was_deleted
        copies = ranks.by_first(lambda: [rank for rank in newer if was_deleted(found[rank].job, found[rank].batches)])
        keepers = {self._keeper_of[rank] for rank in copies}

        def discard() -> None:
            try:
                if ranks.rank in keepers:
                    self._folder.discard_after(batches_of_first if 0 in found else -1)
            except OSError as error:
                raise MachineError(f"cannot rename the checkpoints in {self._folder.path}: {error.strerror}") from None

        ranks.all_or_none(discard, READING)
        if keepers and ranks.rank == 0:
            log.warning(
                "checkpoints were deleted from %s on %s, so their copies on %s are renamed to *.discarded",
                self._folder.path,
                ranks.hosts[0],
                ", ".join(dict.fromkeys(ranks.hosts[keeper] for keeper in sorted(keepers))),
            )
        return bool(keepers)

    def _ask_disks(self, batches: int) -> dict[int, Found]:
        """Load each disk's newest checkpoint on one rank, or on one of each learner if it consists of local files."""
        rank = self._ranks.rank
        damage = ""

        def load_if(is_reader: bool, may_skip_all: bool = False) -> None:
            nonlocal damage
            try:
                if is_reader:
                    self._state = self._folder.load(batches, may_skip_all)
            except NoneIntact as error:
                damage = str(error)
            except DataError as error:
                if self._is_writable:  # it may hold the newest work, which a later save would delete
                    raise
                log.warning("on %s: %s", self._ranks.hosts[rank], error)

        found = self._gather_after(lambda: load_if(self._is_keeper))
        damages = self._ranks.gather(damage, READING)
        if any(damages) and not found:
            raise DataError(self._ranks.first_problem(damages))

        of_disk = found.get(self._keeper_of[rank])
        has_own_file = of_disk is not None and not of_disk.is_mean and self._leader_of[rank] == rank
        # A disk with only damaged files now puts them aside, or they would keep it from saving
        is_reader = bool(damage) or (has_own_file and not self._is_keeper)
        return self._gather_after(lambda: load_if(is_reader, may_skip_all=True))

    def _gather_after(self, load: Callable[[], None]) -> dict[int, Found]:
        self._ranks.all_or_none(load, READING)
        own = None
        if self._state:
            names = [path.name for path in self._folder.loaded]
            batches = self._state["optimizer"][DECENTRALIZED]["progress"]["batches"]
            is_mean = not local_files.NAME.fullmatch(names[0])
            own = Found(batches, is_mean, self._state.get("job"), self._state["step"], names)
        return {rank: each for rank, each in enumerate(self._ranks.gather(own, READING)) if each}

    def _report(self, found: dict[int, Found], root: int) -> None:
        """Warn unless all disks that this job writes to, or has read from, have the checkpoint that it resumes from."""
        hosts = self._ranks.hosts
        newest = found[root]
        is_concerned = self._is_keeper and (self._is_writable or self._ranks.rank in found)
        others = []
        for rank, is_listed in enumerate(self._ranks.gather(is_concerned, READING)):
            its = found.get(rank)
            if is_listed and not its:
                others.append(f"{hosts[rank]} (rank {rank}) has none")
            elif is_listed and its and not its.is_saved_with(newest):
                others.append(f"{hosts[rank]} (rank {rank}) has another one, of step {its.step}")
        if others and self._ranks.rank == 0:
            log.warning(
                "resuming from the checkpoint of step %d on the disk of %s (rank %d); %s. To start over, delete %s on "
                "every host",
                newest.step,
                hosts[root],
                root,
                "; ".join(others),
                self._folder.path,
            )

    def _take_from(self, source_of: list[int], found: dict[int, Found]) -> Any:
        """Return the state that this rank's source has loaded. It is sent only if a rank cannot read its files."""
        ranks = self._ranks
        source = source_of[ranks.rank]
        state = self._state if source == ranks.rank else None
        offered: Any = self._state if ranks.rank in source_of else None
        self._state = None
        if state is None and self._keeper_of[source] == self._keeper_of[ranks.rank]:
            state = self._folder.read_again(found[source].names)
        wanted = ranks.gather(source if state is None else None, READING)
        for sender in sorted(set(wanted) - {None}):
            sent = offered | {"model": None} if ranks.rank == sender else None  # the optimizer's state has the weights
            received = from_root(sent, ranks, sender)
            if wanted[ranks.rank] == sender:
                state = received
        return state
