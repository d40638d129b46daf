"""The checkpoints of a fixed group, whose hosts may have a disk each. `checkpoint_choice` chooses among all of them.

An elastic job needs none of this: each of its learners loads what it has, and `Joining` finds the newest.
"""

import logging
from itertools import chain
from typing import Any

from horovod_dpsgd.errors import DataError, MachineError
from horovod_dpsgd.job.disks import Disks, warn_if_lost_at_requeue
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.script.checkpoints.folder import CheckpointFolder, is_wanted
from horovod_dpsgd.script.checkpoints.listing import is_mean
from horovod_dpsgd.script.state.state_sync import from_root
from horovod_dpsgd.system.checkpoint_choice import Chosen, Held, NoneIntact, choose_checked, describe

log = logging.getLogger(__name__)

READING = "reading a checkpoint"


class GroupFolder:
    """The folder of `checkpointing()` on all disks. Creating it proves that it works, and is collective.

    Args:
        folder: This rank's view of it.
        learner: The number of this rank's learner.
        is_needed: Whether this rank's folder must work. Otherwise its disk is only read, with a warning.

    Attributes:
        is_writer: Whether this rank writes the means of its disk.
        has_loaded_mean: Whether `load` has returned a mean.
        chosen: What `load` has chosen.
    """

    def __init__(self, folder: CheckpointFolder, ranks: Learners, learner: int, is_needed: bool) -> None:
        self._folder = folder
        self._ranks = ranks
        self._state: Any = None  # what this rank has read itself, during `load`
        self.has_loaded_mean = False
        self.chosen: Chosen | None = None
        problems = ranks.gather(ranks.all_or_none(lambda: self._prove(is_needed), "proving the folder"))
        if any(problems) and ranks.rank == 0:
            log.warning("%s. Only the other disks get checkpoints", ranks.first_problem(problems))
        self._is_writable = not problems[ranks.rank]
        self._keeper_of = ranks.gather(self._find_keeper([not problem for problem in problems]))
        self._is_keeper = self._keeper_of[ranks.rank] == ranks.rank
        self.is_writer = self._is_keeper and self._is_writable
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

    def load(self, batches: int, step: int | None) -> Any:
        """Return this rank's state from the chosen checkpoint, unless that has at most `batches`. Collective.

        Args:
            step: The step to go back to.
        """
        ranks = self._ranks
        batches = max(ranks.gather(batches, READING))  # rank 0 alone may have loaded by hand
        own = ranks.all_or_none(self._list, READING)
        held = list(chain.from_iterable(ranks.gather(own, READING)))

        def read(chosen: Chosen) -> list[Held]:
            self._state = None
            if is_wanted(chosen, batches, step):
                ranks.all_or_none(lambda: self._read(chosen, held), READING)
            return self._gather_damaged(held)

        chosen = None
        try:
            chosen = choose_checked(held, ranks.hosts, read, step)
        except NoneIntact:
            if not batches:
                reasons = ranks.gather(self._folder.why_none_is_intact(), READING)
                raise NoneIntact(ranks.first_problem(reasons)) from None
        ranks.all_or_none(lambda: self._folder.rename_damaged(chosen) if self.is_writer else None, READING)
        self.chosen = chosen
        names_of = ranks.gather([path.name for path in self._folder.loaded] if self._state else [], READING)
        if not (chosen and is_wanted(chosen, batches, step)):
            return None
        self._report(chosen, held)
        self.has_loaded_mean = is_mean(chosen.first.path)

        # The copies of a mean have the optimizer states of different learners. All take the same one, since the ranks
        # of a learner must agree, however the hosts are arranged now. Only local files are each learner's own
        source_of = [chosen.first.disk] * ranks.size
        for rank, leader in enumerate(self._leader_of):
            if not self.has_loaded_mean and names_of[leader]:
                source_of[rank] = leader
        return self._take_from(source_of, names_of[source_of[ranks.rank]])

    def set_aside_abandoned(self, chosen: Chosen) -> None:
        """Move the checkpoints from which the user has gone back, on every disk that can be written. Collective."""
        self._ranks.all_or_none(lambda: self._folder.set_aside_abandoned(chosen) if self.is_writer else None, READING)

    def _list(self) -> list[Held]:
        """Return the checkpoints of this rank's disk, on its keeper."""
        try:
            return self._folder.listed(self._ranks.rank) if self._is_keeper else []
        except DataError as error:
            if self._is_writable:  # it may hold the newest work, which a later save would delete
                raise
            log.warning("on %s: %s", self._ranks.hosts[self._ranks.rank], error)
            return []

    def _read(self, chosen: Chosen, held: list[Held]) -> None:
        """Load the choice on one rank of each disk that has it, or on one of each learner if it has local files."""
        rank = self._ranks.rank
        keeper = self._keeper_of[rank]
        has_own_file = not is_mean(chosen.first.path) and self._leader_of[rank] == rank
        if any(part.disk == keeper for part in chosen.parts) and (self._is_keeper or has_own_file):
            self._state = self._folder.read(chosen, [each for each in held if each.disk == keeper])

    def _gather_damaged(self, held: list[Held]) -> list[Held]:
        """Return what any rank has found to be damaged, and tell the other ranks of its disk. Collective."""
        problems_on: dict[int, dict[str, str]] = {keeper: {} for keeper in self._keeper_of}
        for rank, problems in enumerate(self._ranks.gather(self._folder.problems, READING)):
            problems_on[self._keeper_of[rank]] |= problems
        self._folder.problems = problems_on[self._keeper_of[self._ranks.rank]]
        return [each for each in held if each.path.name in problems_on[each.disk]]

    def _report(self, chosen: Chosen, held: list[Held]) -> None:
        """Warn unless all disks that this job writes to, or has read from, have the checkpoint that it resumes from."""
        hosts = self._ranks.hosts
        are_writers = self._ranks.gather(self.is_writer, READING)
        disks = {each.disk for each in held} | {rank for rank, is_writer in enumerate(are_writers) if is_writer}
        if disks != {part.disk for part in chosen.parts} and self._ranks.rank == 0:
            log.warning(
                "resuming from the checkpoint of step %d on the disk of %s (rank %d): %s. To start over, name another "
                "folder",
                chosen.first.step,
                hosts[chosen.first.disk],
                chosen.first.disk,
                describe([each for each in held if each.is_intact], hosts, disks),
            )

    def _take_from(self, source_of: list[int], names: list[str]) -> Any:
        """Return the state that this rank's source has loaded from these files. It is sent if they are not here."""
        ranks = self._ranks
        source = source_of[ranks.rank]
        state = self._state if source == ranks.rank else None
        offered: Any = self._state if ranks.rank in source_of else None
        self._state = None
        if state is None and self._keeper_of[source] == self._keeper_of[ranks.rank]:
            state = self._folder.read_again(names)
        wanted = ranks.gather(source if state is None else None, READING)
        for sender in sorted(set(wanted) - {None}):
            sent = offered | {"model": None} if ranks.rank == sender else None  # the optimizer's state has the weights
            received = from_root(sent, ranks, sender)
            if wanted[ranks.rank] == sender:
                state = received
        return state
