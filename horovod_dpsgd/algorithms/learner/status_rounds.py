"""Let a learner's ranks exchange their statuses, and find out whether a pass is one rank's alone.

DDP broadcasts buffers before a step's first pass, also inside `no_sync()`, so the ranks have to wait for each other
there. But one rank may run such a pass alone, while the others wait for it in the script's next collective call. The
same goes for a backward pass while there is no optimizer.

A rank cannot tell the two apart by itself, and the time that it has waited proves nothing. So the rule is: a pass is
lone if another rank has begun more collective calls when it joins the round. Under DDP, whose broadcast is such a call,
that cannot happen. The numbers only grow. So a rank that hears of a larger one knows how the round will end, and leaves
it early. It gets the same result whenever it hears of that.

The calls that count are those of the job, `common_calls`, and an optimizer's `close()`.
"""

import math
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from horovod_dpsgd.job.groups import Done, Group, Mailbox
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.pytorch import common_calls

OWN_FIELDS = 2  # that a round adds to a status


class StatusRounds:
    """All-reduces of a few numbers among the ranks of a learner.

    Args:
        ranks: The ranks of the learner.
        on_host: The same ranks, for tensors in host memory.
        wait: Waits for an operation of theirs.
        fields: The length of a status.
        warn: Called when this rank learns of the first lone pass.
    """

    def __init__(
        self, ranks: Learners, on_host: Group, wait: Callable[[Done], None], fields: int, warn: Callable[[], None]
    ) -> None:
        self._job = ranks.whereabouts.of_job
        self._job_ranks = ranks.whereabouts.job_ranks
        self._group = on_host
        self._mailbox: Mailbox | None = None
        if on_host is ranks.group:  # in an elastic job DDP broadcasts the buffers itself, so no rank leaves a round
            self._group = on_host.duplicate()  # a round that was left stays open, and must pair with nothing else
            self._mailbox = on_host.mailbox()
        self._rounds = 0  # that this rank has begun
        self._closes = 0
        self._most_closes_told = 0
        self._wait = wait
        self._fields = fields
        self._warn = warn
        self._calls_at_start = dict.fromkeys(self._job_ranks, 0)
        self.has_lone_passes = False
        self._left: tuple[Tensor, Done] | None = None  # the round that this rank has left. It still writes the tensor

    def restart(self, ranks: Learners) -> None:
        """Count calls from here on, and forget earlier lone passes. Collective."""
        common_calls.start()
        calls, rounds = zip(*ranks.gather((self._calls(), self._rounds)), strict=True)
        if self._rounds < max(rounds):  # another rank has left one that this rank has not joined
            self._left = self._start([0.0] * (self._fields + OWN_FIELDS))
        self._finish_left()
        self._calls_at_start = dict(zip(self._job_ranks, calls, strict=True))
        self.has_lone_passes = False

    def note_close(self) -> None:
        """Tell the others that this rank closes an optimizer. It may then have no thread that answers them."""
        self._closes += 1
        if self._mailbox is not None and not self._group.has_ended:
            others = set(range(self._group.size)) - {self._group.rank}
            self._mailbox.announce(self._closes, others)

    def largest(self, status: Sequence[float], may_be_alone: bool = False) -> list[float] | None:
        """Return the maximum of each field over all ranks. Collective.

        Args:
            may_be_alone: Whether this rank is about to run a pass that the others may lack. If they do, the result is
                None, and the others do not see this status. So it is from then on, without any wait.
        """
        while not (may_be_alone and self.has_lone_passes):
            self._finish_left()
            calls = self._calls() - self._calls_at_start[self._job.rank]
            if self.has_lone_passes:
                calls = math.inf  # tells the ranks that do not know yet
            numbers, done = self._start([*status, calls, -calls if may_be_alone else -math.inf])
            if not may_be_alone:
                self._wait(done)
            elif not self._wait_unless_overtaken(done, calls):
                self._left = (numbers, done)
                self._note_lone_pass()
                continue
            *result, most, minus_fewest = numbers.tolist()
            if most <= -minus_fewest:
                return result
            self._note_lone_pass()
        return None

    def _start(self, row: list[float]) -> tuple[Tensor, Done]:
        self._rounds += 1
        numbers = torch.tensor(row, dtype=torch.float64, device="cpu")
        return numbers, self._group.all_reduce(numbers, largest=True)

    def _finish_left(self) -> None:
        if self._left is not None:
            _, done = self._left
            self._wait(done)
            self._left = None

    def _wait_unless_overtaken(self, done: Done, calls: float) -> bool:
        """Return True when the round is done, or False when another rank has begun more than `calls` calls."""
        polls = 0
        is_done = False

        def is_settled() -> bool:
            nonlocal polls, is_done
            polls += 1
            if polls == 2:  # the wait begins after the first poll
                self._job.ask()
            is_overtaken = self._most_calls_told() > calls or self._has_another_closed()
            try:
                is_done = done()
            except RuntimeError:  # a rank has ended. If this one still needs it, the next round raises the error again
                return True
            return is_done or is_overtaken

        self._wait(is_settled)
        return is_done

    def _calls(self) -> float:
        return self._job.collectives + common_calls.so_far() + self._closes

    def _has_another_closed(self) -> bool:
        """Return whether another rank has closed more optimizers than this one."""
        if self._mailbox is not None:
            for _, closes in iter(self._mailbox.receive, None):
                self._most_closes_told = max(self._most_closes_told, closes)
        return self._most_closes_told > self._closes

    def _most_calls_told(self) -> float:
        """Return the most calls since the start that one of the learner's other ranks has told of."""
        counts = [
            record.collectives + record.script.collectives + self._closes - self._calls_at_start[rank]
            for rank, record in self._job.records().items()
            # An old record may count the calls of an earlier process group
            if rank in self._calls_at_start and record.collectives >= self._job.collectives
        ]
        return max(counts, default=-math.inf)

    def _note_lone_pass(self) -> None:
        if not self.has_lone_passes:
            self._warn()
        self.has_lone_passes = True
