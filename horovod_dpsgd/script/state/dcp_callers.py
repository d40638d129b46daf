"""Find out whether all ranks call `torch.distributed.checkpoint`'s `get_state_dict`, or rank 0 alone."""

import time

from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.script.warnings import log

CALLER_TIMEOUT = 9.0  # seconds for which rank 0 waits for the first of the others: less than until a warning of a stall


class StateDictCallers:
    """Rank 0 waits a while for another caller, and tells the others what it has decided. Creating one is collective."""

    def __init__(self, learners: Learners) -> None:
        self._learners = learners
        self._mailbox = learners.group.mailbox()
        self._alone_at: set[int] = set()  # the steps at which rank 0 has continued alone

    def are_all(self, step: int) -> bool:
        """Return whether all ranks are in this call."""
        if self._learners.group.size == 1:
            return True
        return self._decide(step) if self._learners.rank == 0 else self._ask(step)

    def _decide(self, step: int) -> bool:
        learners = self._learners
        callers: set[int] = set()

        def count() -> int:
            callers.update(rank for rank, at in iter(self._mailbox.receive, None) if at not in self._alone_at)
            return len(callers)

        if step in self._alone_at:
            return False
        end = time.perf_counter() + (CALLER_TIMEOUT / 10 if self._alone_at else CALLER_TIMEOUT)
        learners.without_timeout().wait_for(
            lambda: count() > 0 or time.perf_counter() > end, lambda: "no other rank calls it"
        )
        if callers:
            learners.wait_for(lambda: count() == learners.size - 1, lambda: "only some ranks call get_state_dict()")
        else:
            self._alone_at.add(step)
        for rank in range(1, learners.size):
            self._mailbox.send(None if callers else step, rank)
        return bool(callers)

    def _ask(self, step: int) -> bool:
        answers: list[int | None] = []

        def is_answered() -> bool:
            answers.extend(answer for _, answer in iter(self._mailbox.receive, None))
            self._alone_at.update(answer for answer in answers if answer is not None)
            return None in answers or step in self._alone_at

        self._mailbox.send(step, 0)
        self._learners.wait_for(is_answered, lambda: "rank 0 has to call get_state_dict() too")
        if None not in answers:
            log.warning(
                "rank %d calls get_state_dict() long after rank 0, and gets its own optimizer state. A checkpoint may "
                "mix the states of ranks: call torch.distributed.barrier() before get_state_dict()",
                self._learners.rank,
            )
        return None in answers

    def close(self) -> None:
        self._mailbox.close()
