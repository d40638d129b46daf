"""A short run of somebody's training script, seen from inside: with other learning rates, and with a record of losses.

`headroom` starts the script unchanged, and says in the environment what it wants to know (`Wish`). The first
`DecentralizedOptimizer` then begins a `Trial`. Without that word there is `NO_TRIAL`, which does nothing.
"""

from __future__ import annotations

import atexit
import json
import statistics
import sys
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import asdict, dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any, NoReturn

import torch
from torch import Tensor
from torch.utils.data.distributed import DistributedSampler

from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.system.files import write_json

WISH = "DPSGD_TRIAL"  # in the environment of learner 0
SETTLED = 0.2  # of a run's steps are not timed: caches and buckets are new
PAUSE = 10.0  # times the median: so long a step has an evaluation or a checkpoint in it, and is not timed either
UNSCALED = "_dpsgd_unscaled"


@dataclass(frozen=True)
class Wish:
    """What `headroom` wants to know.

    steps: after which the script ends. scale: of all learning rates. seed: changes the order of the data, unless 0.
    result: the file that learner 0 writes. is_uneven: whether learners may call `join()` in these steps.
    """

    steps: int
    scale: float
    seed: int
    result: str
    is_uneven: bool = True

    def __str__(self) -> str:
        return json.dumps(asdict(self))


class NoTrial:
    is_complete = False
    is_uneven = True

    def rates(self, optimizer: torch.optim.Optimizer) -> AbstractContextManager[None]:
        """Inside the block the optimizer has the learning rates to be tried; its schedulers see their own."""
        return nullcontext()

    def note(self, optimizer: torch.optim.Optimizer, is_overlapped: bool) -> None:
        """Note the end of a step. is_overlapped: whether no gradients are sent after the backward pass."""

    def note_join(self) -> None:
        """Note that the script calls `join()`."""

    def note_missed(self, steps: int) -> None:
        """Note steps that the other learners took without this one. If they have ended their scripts, end this one."""

    def end(self) -> None:
        """Write what was seen, and end the script. Collective."""


NO_TRIAL = NoTrial()


class Trial(NoTrial):
    def __init__(self, wish: Wish, learners: Learners) -> None:
        self._wish, self._learners = wish, learners
        self._passes: list[tuple[Tensor, bool]] = []  # of this step: the loss, and whether it is a part of the step's
        self._losses: list[Tensor | None] = []
        self._rates: list[float] = []
        self._ends: list[float] = []
        self._is_overlapped = self._joins = False
        self.is_uneven = wish.is_uneven
        _watch_backward(self)
        if wish.seed:
            _reorder_data(wish.seed)
        atexit.register(self._write_own)
        report = sys.excepthook  # which may end the process at once

        def write_and_report(*error: Any) -> None:
            self._write_own()
            report(*error)

        sys.excepthook = write_and_report

    @property
    def is_complete(self) -> bool:  # type: ignore[override]
        return len(self._losses) >= self._wish.steps

    @contextmanager
    def rates(self, optimizer: torch.optim.Optimizer) -> Iterator[None]:
        rates = [(group, group.get("lr")) for group in optimizer.param_groups]
        for group, rate in rates:
            if rate is not None:  # else the optimizer chooses it
                group["lr"] = rate * self._wish.scale
        try:
            yield
        finally:
            for group, rate in rates:
                if rate is not None:
                    group["lr"] = rate

    def see(self, loss: Tensor) -> None:
        """Note the loss of a backward pass.

        Scripts that accumulate gradients divide each loss, by the number of passes or of tokens, or they do not. If the
        last thing that was done to it is a division or a product, it is a part of the step's loss.
        """
        loss = getattr(loss, UNSCALED, loss)
        last = loss.grad_fn.name() if loss.grad_fn is not None else ""
        self._passes.append((loss.detach().clone(), last.startswith(("Div", "Mul"))))

    def note(self, optimizer: torch.optim.Optimizer, is_overlapped: bool) -> None:
        values, parts = zip(*self._passes, strict=True) if self._passes else ((), ())
        total = sum(values[1:], values[0]) / (1 if all(parts) else len(values)) if values else None
        self._passes = []
        self._losses.append(total)
        self._rates.append(max(float(group.get("lr") or 0) for group in optimizer.param_groups))
        self._ends.append(time.perf_counter())
        self._is_overlapped = is_overlapped

    def note_join(self) -> None:
        self._joins |= not self.is_complete

    def note_missed(self, steps: int) -> None:
        self._losses += [None] * steps
        if self.is_complete:
            self.end()

    def end(self) -> NoReturn:
        atexit.unregister(self._write_own)
        losses = [None if loss is None else float(loss) for loss in self._losses[: self._wish.steps]]
        everyone = self._learners.gather((losses, self._step_seconds()))
        if self._learners.rank == 0:
            by_step = zip(*(losses for losses, _ in everyone), strict=True)
            self._write(
                Path(self._wish.result),
                [
                    statistics.fmean(known) if (known := [x for x in values if x is not None]) else None
                    for values in by_step
                ],
                step_seconds=statistics.fmean(seconds for _, seconds in everyone),
            )
        sys.exit(0)

    def _write_own(self) -> None:
        """Write this learner's part of a run that ends too early, beside the file of a complete one."""
        losses = [None if loss is None else float(loss) for loss in self._losses]
        self._write(Path(f"{self._wish.result}.{self._learners.rank}"), losses)

    def _write(self, file: Path, losses: list[float | None], **more: Any) -> None:
        known = {"learners": self._learners.size, "overlapped": self._is_overlapped, "joins": self._joins}
        write_json(file, known | {"steps": len(losses), "losses": losses, "rates": self._rates} | more)

    def _step_seconds(self) -> float:
        """Return the mean duration of a step, without what the script does only now and then."""
        ends = self._ends[int(SETTLED * len(self._ends)) :]
        steps = [after - before for before, after in pairwise(ends)]
        return statistics.fmean(step for step in steps if step <= PAUSE * statistics.median(steps))


_trials: list[Trial] = []  # of this process: one at most


def begin(wish: str | None, learners: Learners) -> NoTrial:
    """Return this process's trial, which begins with its first optimizer. wish: learner 0's environment has it."""
    if not wish:
        return NO_TRIAL
    if not _trials:
        _trials.append(Trial(Wish(**json.loads(wish)), learners))
    return _trials[0]


def _watch_backward(trial: Trial) -> None:
    """Show the trial each loss whose `backward` is called, without GradScaler's factor."""
    backward, scale = torch.autograd.backward, torch.amp.GradScaler.scale

    def seen_backward(tensors: Any, grad_tensors: Any = None, *args: Any, **named: Any) -> None:
        if isinstance(tensors, Tensor) and tensors.numel() == 1 and grad_tensors is None:
            trial.see(tensors)
        backward(tensors, grad_tensors, *args, **named)

    def seen_scale(scaler: torch.amp.GradScaler, outputs: Any) -> Any:
        scaled = scale(scaler, outputs)
        if isinstance(outputs, Tensor) and scaled is not outputs:
            setattr(scaled, UNSCALED, outputs)
        return scaled

    torch.autograd.backward = seen_backward
    torch.amp.GradScaler.scale = seen_scale  # type: ignore[method-assign, assignment]


def _reorder_data(seed: int) -> None:
    """Change the random numbers to come, and the order in which DistributedSampler divides the data."""
    torch.manual_seed(torch.initial_seed() + seed)
    order = DistributedSampler.__iter__

    def reordered(sampler: DistributedSampler[Any]) -> Iterator[Any]:
        sampler.seed += seed
        try:
            return order(sampler)
        finally:
            sampler.seed -= seed

    DistributedSampler.__iter__ = reordered  # type: ignore[method-assign]
