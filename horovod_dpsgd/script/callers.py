"""Find out whether all ranks call `torch.distributed.checkpoint`'s `get_state_dict`, or rank 0 alone."""

from __future__ import annotations

import time

from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.script.mistakes import log

PATIENCE = 9.0  # seconds for which rank 0 waits for the first of the others: less than until a warning of a stall


class Callers:
    """Rank 0 waits a while for another caller. The others wait for its answer. Creating one is collective."""

    def __init__(self, learners: Learners) -> None:
        self._learners, self._mailbox = learners, learners.group.mailbox()
        self._was_alone = False

    def are_all(self) -> bool:
        """Return whether all ranks are in this call."""
        learners, mailbox = self._learners, self._mailbox
        if learners.group.size == 1:
            return True
        callers: set[int] = set()

        def hear() -> set[int]:
            callers.update(rank for rank, _ in iter(mailbox.receive, None))
            return callers

        if learners.rank > 0:
            mailbox.send(None, 0)
            learners.wait_for(lambda: bool(hear()), lambda: "rank 0 has to call get_state_dict() too")
            return True
        end = time.perf_counter() + (PATIENCE / 10 if self._was_alone else PATIENCE)
        learners.patient().wait_for(lambda: bool(hear()) or time.perf_counter() > end, lambda: "no other rank calls it")
        if not callers:
            if not self._was_alone:
                log.warning("no other rank has called get_state_dict(): rank 0 goes on alone, with its own state")
            self._was_alone = True
            return False
        learners.wait_for(lambda: len(hear()) == learners.size - 1, lambda: "only some ranks call get_state_dict()")
        for rank in callers:
            mailbox.send(None, rank)
        return True

    def close(self) -> None:
        self._mailbox.close()
