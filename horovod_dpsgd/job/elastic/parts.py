"""Keep a part of the job that is cut off from replacing the result of a larger part.

The network cannot tell such a part whether the others are dead, so that it has to write the result, or train on. But it
can only overwrite their files on a disk that both reach. So every part that has lost learners of other hosts notes on
the disk who is in it, and a part that finds a larger one there writes nothing.
"""

import json
import logging
import os
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import NamedTuple

from horovod_dpsgd.job.elastic import records
from horovod_dpsgd.job.elastic.network import Network
from horovod_dpsgd.job.elastic.peer import Peer, Stage

log = logging.getLogger(__name__)

PREFIX = ".dpsgd-parts-"  # of the file's name, before the ID of the run


class Part(NamedTuple):
    """A line of the file.

    Attributes:
        members: The start times of its learners.
        step: At which it was formed, or has succeeded. It tells two lines of the same learners apart.
    """

    members: list[int]
    step: int
    has_succeeded: bool = False


class Parts:
    """This learner's part of the job, and the others that the disk shows.

    Attributes:
        folders: Where the job is likely to write its result. Each gets the file.
    """

    def __init__(self, network: Network) -> None:
        self.folders: set[Path] = set()
        self._network = network
        self._partners: dict[int, Peer] = {}  # of other hosts, by their start times
        self._members = {network.status.born}
        self._lost_members: set[int] = set()
        self._is_split = False
        self._over: list[Part] = []  # those that this learner's part has outgrown, or has joined
        self._found: list[Part] = []
        self._has_earlier_run_succeeded = False

    def note_partners(self, remote: Iterable[Peer]) -> None:
        """Call it with the learners of other hosts that train with this one."""
        self._partners |= {peer.status.born: peer for peer in remote}

    def note_members(self, others: Iterable[Peer], lost: Iterable[Peer] = ()) -> None:
        """Call it with the other learners of each step and mean.

        Args:
            lost: Those that were lost at the very end of the mean. They are in this part no longer, but their own part
                is no rival for a mean that includes them.
        """
        own = self._network.status
        before = self._members
        self._members = {own.born, *(peer.status.born for peer in others)}
        self._lost_members = {peer.status.born for peer in lost}
        self._is_split = any(peer.is_lost and peer.status.stage < Stage.FINISHED for peer in self._partners.values())
        if self._members - before:  # a cut may have been mended
            self._over = [part for part in self._parts_of(own.run_id) if not self._is_larger_rival(part)]
        if self._members != before:
            self._write(Part(sorted(self._members), own.step))

    def note_success(self) -> None:
        """Call it when this part has written the result."""
        self._write(Part(sorted(self._members), self._network.status.step, has_succeeded=True))

    def read(self) -> None:
        """Bring the next two answers up to date."""
        network = self._network
        self._found = []
        if len(self._members) >= network.options.places:
            return
        self._found = self._parts_of(network.status.run_id, must_exist=self._is_split)
        # A learner that was restarted behind the cut has begun a run of its own
        earlier = {int(run_id) for run_id in network.record.of_all(records.RUN_ID).values()} - {network.status.run_id}
        self._has_earlier_run_succeeded = any(part.has_succeeded for run in earlier for part in self._parts_of(run))

    def has_other_succeeded(self) -> bool:
        """Return whether a part that is at least as large has written the result."""
        sizes = [len(part.members) for part in self._found if part.has_succeeded]
        return self._has_earlier_run_succeeded or max(sizes, default=0) >= len(self._members)

    def must_yield(self) -> bool:
        """Return whether the result is another part's."""
        return self.has_other_succeeded() or any(map(self._is_larger_rival, self._found))

    def _is_larger_rival(self, part: Part) -> bool:
        is_rival = (self._members | self._lost_members).isdisjoint(part.members) and part not in self._over
        return is_rival and len(part.members) > len(self._members)

    def _paths(self, run_id: int) -> Collection[Path]:
        return [folder / f"{PREFIX}{run_id}" for folder in self.folders]

    def _write(self, part: Part) -> None:
        for path in self._paths(self._network.status.run_id):
            try:
                if self._is_split or path.exists():  # a replacement has not seen the loss
                    with path.open("ab", buffering=0) as file:  # one write, since other learners append too
                        file.write(f"{json.dumps(part)}\n".encode())
            except OSError as error:  # no result can be written there either
                log.debug("cannot write %s: %s", path, error)

    def _parts_of(self, run_id: int, must_exist: bool = False) -> list[Part]:
        """Return the lines of a run's files.

        Args:
            must_exist: Whether to create them. NFS would remember for a minute that a file was missing.
        """
        parts: list[Part] = []
        for path in self._paths(run_id):
            try:
                with open(os.open(path, os.O_RDONLY | (os.O_CREAT if must_exist else 0), 0o666), "rb") as file:
                    lines = file.readlines()
            except OSError as error:
                log.debug("cannot read %s: %s", path, error)
                continue
            parts += filter(None, map(_parse, lines))
        return parts


def _parse(line: bytes) -> Part | None:
    """Return None for a line that is damaged, as when two hosts have appended at once."""
    try:
        return Part(*json.loads(line))
    except ValueError, TypeError:
        return None
