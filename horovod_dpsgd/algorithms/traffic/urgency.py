"""Agree on how urgently each tensor needs averaging, so that the bytes of `compression=N` go where the gradients are.

Adam moves all weights of a parameter group at one speed, so learners drift apart alike in all of them. But the loss
that a drift costs grows with the weight's squared gradient. So a tensor's urgency is its learning rate times the root
mean square of its gradient, and the codec averages it at a rate in proportion to that (see `gossip.codecs.classes`).

After 1, 4, 16, 64, 256 and then every 1,024 exchanges, each learner reports one byte for each tensor to all others. All
use these reports after the next exchange. So the plan never depends on timing, and the reports have a step to arrive.
They are not gathered by a collective call, which a learner that has skipped a step would make in another order than its
script's calls.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor

from horovod_dpsgd.algorithms.rescaling.partners import MPI_EAGER_BYTES
from horovod_dpsgd.job.learners import Learners

FIRST_REPORTS = (1, 4, 16, 64, 256)  # early ones are frequent, since a head that starts at zero hides all other layers
REPORT_EVERY = 1024
MEASURED = 16  # exchanges before a report, so that it also sees a tensor that only some steps use
EXPONENT_BIAS = 200  # a byte stands for the squared urgency 2^(byte - EXPONENT_BIAS), and 0 for no gradient
PIECE_FIELDS = {"key": tuple, "piece": bytes}


class GradientSizes:
    """Measures one learner's gradients in the steps that have an exchange, and makes its reports.

    Args:
        sizes: The number of weights in each gradient.

    Attributes:
        exchanges: How many have ended.
        report: The one that the last exchange has completed, if any.
    """

    def __init__(self, sizes: Sequence[int]) -> None:
        self._sizes = sizes
        self.exchanges = 0
        self.report: bytes | None = None
        self._sums: Tensor | None = None  # of each tensor's part in the squared norm of a step

    @property
    def is_measuring(self) -> bool:
        return _next_report(self.exchanges) - self.exchanges <= MEASURED

    @torch.no_grad()
    def measure(self, gradients: Sequence[Tensor | None]) -> None:
        """Note a step's gradients. Each step counts equally, so a loss scale or one spike changes nothing."""
        values = [g.coalesce().values() if g.is_sparse else g for g in gradients if g is not None]
        if not values:
            return
        norms = iter(torch._foreach_norm(values))
        zero = torch.zeros((), dtype=torch.float32, device=values[0].device)
        squares = torch.stack([zero if g is None else next(norms) for g in gradients]).float().square_()
        parts = squares.div_(squares.sum()).nan_to_num_(0)
        self._sums = parts if self._sums is None else parts.add_(self._sums.to(parts.device))

    def end_exchange(self, rates: Iterable[float | Tensor]) -> None:
        """Count an exchange, and make the `report` if one is due.

        Args:
            rates: The learning rate of each tensor. They are only read for a report.
        """
        is_due = self.exchanges + 1 == _next_report(self.exchanges)
        self.exchanges += 1
        self.report = None
        if not is_due:
            return
        sums = [0.0] * len(self._sizes) if self._sums is None else self._sums.tolist()
        self._sums = None
        numbers = list(map(float, rates))
        largest = max(numbers)
        speeds = [rate / largest if largest else 1 for rate in numbers]  # a warm-up may begin at 0
        each = zip(sums, self._sizes, speeds, strict=True)
        self.report = bytes(_as_byte(total / max(1, size) * speed**2) for total, size, speed in each)

    def state_dict(self) -> dict[str, Any]:
        return {
            "exchanges": self.exchanges,
            "report": None if self.report is None else list(self.report),
            "sums": None if self._sums is None else self._sums.tolist(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of `state_dict`, unless it is of other tensors."""
        report = state["report"]
        sums = state["sums"]
        if all(saved is None or len(saved) == len(self._sizes) for saved in (report, sums)):
            self.exchanges = state["exchanges"]
            self.report = None if report is None else bytes(report)
            self._sums = None if sums is None else torch.tensor(sums, dtype=torch.float32, device="cpu")


def _next_report(exchanges: int) -> int:
    """Return after how many exchanges the next report is made."""
    regular = (exchanges // REPORT_EVERY + 1) * REPORT_EVERY
    return next((due for due in FIRST_REPORTS if due > exchanges), regular)


def _as_byte(square: float) -> int:
    return min(255, max(1, math.frexp(square)[1] + EXPONENT_BIAS)) if square else 0


def urgencies(reports: Sequence[bytes]) -> list[float] | None:
    """Return each tensor's urgency, to the bit the same on any processor. Returns None if nobody has had a gradient."""
    squares = [[math.ldexp(1, byte - EXPONENT_BIAS) if byte else 0 for byte in report] for report in reports]
    roots = [math.sqrt(math.fsum(of_tensor)) for of_tensor in zip(*squares, strict=True)]
    return roots if any(roots) else None


class Reports:
    """Sends a learner's reports to all others, and receives theirs. Creating and closing it is collective.

    Args:
        learners: One rank of each learner. They must be a fixed group.
    """

    def __init__(self, learners: Learners) -> None:
        self._learners = learners
        self._others = [k for k in range(learners.size) if k != learners.rank]
        self._mailbox = learners.mailbox("urgency", PIECE_FIELDS)
        self._restarts = 0
        self._arrived = defaultdict[tuple[int, int], dict[int, bytes]](dict)  # by restarts and exchanges, and by sender

    def restart(self) -> None:
        """Ignore the reports that were sent so far. All learners must call it."""
        self._restarts += 1

    def send(self, own: GradientSizes) -> None:
        """Send the report, if there is one."""
        if own.report is None:
            return
        size = MPI_EAGER_BYTES if self._learners.group.uses_mpi else len(own.report)
        for start in range(0, len(own.report), size):
            piece = {"key": (self._restarts, own.exchanges), "piece": own.report[start : start + size]}
            self._mailbox.announce(piece, self._others)

    def wait(self, own: GradientSizes) -> list[float] | None:
        """Return the `urgencies` of all learners, if they have reported after the last exchange."""
        if own.report is None:
            return None
        key = self._restarts, own.exchanges
        length = len(own.report)
        self._arrived = defaultdict(dict, {later: each for later, each in self._arrived.items() if later >= key})
        arrived = self._arrived[key]

        def missing() -> list[int]:
            return [k for k in self._others if len(arrived.get(k, b"")) < length]

        def has_ended() -> bool:
            self._receive()
            return not missing() or self._mailbox.is_lost

        def describe() -> str:
            return f"learner {self._learners.rank} waits for the gradient sizes of learner {missing()[0]}"

        self._mailbox.refresh()
        self._learners.wait_for(has_ended, describe)
        if missing():  # the first learner has ended after its last step, so no exchange follows
            return None
        return urgencies([own.report, *arrived.values()])

    def _receive(self) -> None:
        for sender, fields in iter(self._mailbox.receive, None):
            by_sender = self._arrived[fields["key"]]
            by_sender[sender] = by_sender.get(sender, b"") + fields["piece"]

    def close(self) -> None:
        self._mailbox.close()
