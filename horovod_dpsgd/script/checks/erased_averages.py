"""Measure whether averages persist, on a sample of each tensor: an optimizer or a script may overwrite them.

An update that undoes the average proves nothing by itself, because a learner's own gradient also pulls the weights
back. So some trials delay the sample's average until after the update. A normal optimizer then moves the weights by the
same amount as before. One that recomputes them from its state ends at the same values as before. One that only pulls
them towards its state, as MADGRAD does, passes that trial, so a small copy of a suspect optimizer is tested too.

Delaying the average is the only write to the model's weights that a check makes. The small copy cannot replace it: some
optimizers cannot be copied, and some keep state only for large tensors. The write concerns at most 32 elements of a
tensor, and only after two updates in a row by an optimizer from outside PyTorch have undone its average.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import compress

import torch
from torch import Tensor

from horovod_dpsgd.algorithms.adaptable import is_of_pytorch
from horovod_dpsgd.algorithms.decentralized import Decentralized
from horovod_dpsgd.algorithms.rescaling.trials import trial
from horovod_dpsgd.algorithms.samples import Sample
from horovod_dpsgd.pytorch.tensors import hidden_from_autograd
from horovod_dpsgd.script import schedule_free
from horovod_dpsgd.script.observer import StepObserver
from horovod_dpsgd.script.warnings import listed, log

EVERY = {True: 16, False: 64}  # exchanges between two series of trials, by whether the weights are on a CPU
# Whether each trial holds the average back. The order has no period, which a script's own could match
HELD_BACK = [bool(int(digit)) for digit in "001011001101"]
MIN_MOVED = 3  # numbers of a tensor that the average must have moved: one or two may rest at a bound
PULL, PULL_STEPS = 0.005, 9  # the share of a change to the weights that most steps of a trial may take back


class ErasedAverageCheck(StepObserver):
    """Runs a series of trials now and then, which ends as soon as no tensor is under suspicion: usually at once.

    refuse: raises ValueError with a message, on all learners.
    """

    def __init__(self, algorithm: Decentralized, refuse: Callable[[str], None]) -> None:
        self._algorithm, self._refuse = algorithm, refuse

    def note_new_exchange(self) -> None:
        algorithm = self._algorithm
        self._sample = Sample(algorithm.parameters.parameters)
        self._left: Tensor | None = None  # the sample as the last trial's step has left it
        self._may_warn = algorithm.learners.rank == 0
        self._pulled: list[str] | None = None  # the tensors that the optimizer pulls to its state, once that was tried
        self._end_series()

    def _end_series(self) -> None:
        self._trials = 0
        self._unmixed: Tensor | None = None  # the sample before the last average
        everything = torch.ones(len(self._sample.tensors), dtype=torch.bool, device="cpu")
        self._by_optimizer = everything & (not is_of_pytorch(self._algorithm.optimizer))
        self._by_script = everything & self._may_warn

    def begin_step(self) -> None:
        """Finish the last trial: see what the script has done to the weights since."""
        if self._left is not None:
            self._by_script &= self._is_undone(self._sample.read() - self._left + self._shift)
            self._left = None
            if self._pulled:
                self._refuse_optimizer(self._pulled)
            if self._trials == len(HELD_BACK):
                self._report()
            if self._trials == len(HELD_BACK) or not (self._by_optimizer | self._by_script).any():
                self._end_series()

    def before_average(self) -> None:
        """Begin a trial, if one is due."""
        algorithm = self._algorithm
        exchange, every = algorithm.topology.exchange(algorithm.step), EVERY[algorithm.parameters.device.type == "cpu"]
        is_due = exchange is not None and (self._trials or exchange % every == every - 1)
        if is_due and (self._by_optimizer | self._by_script).any():
            has_partners = algorithm.topology.partners(algorithm.step, algorithm.learners.rank)
            self._unmixed = self._sample.read() if has_partners else None

    def before_update(self) -> None:
        if self._unmixed is not None:
            self._shift = self._sample.read() - self._unmixed
            self._held_back = self._by_optimizer & HELD_BACK[self._trials]
            self._move(self._held_back, -1)

    def before_closure(self) -> None:
        """Let the closure see the average. At the old weights its gradient could cancel what the trial measures."""
        if self._unmixed is not None:
            self._move(self._held_back, 1)

    def after_closure(self) -> None:
        if self._unmixed is not None:
            self._move(self._held_back, -1)

    def after_update(self) -> None:
        unmixed, self._unmixed = self._unmixed, None
        if unmixed is None:
            return
        updated = self._sample.read()
        if self._by_optimizer.any():
            self._by_optimizer &= self._is_undone(updated - unmixed)
        if self._by_optimizer.any() and self._pulled is None:
            self._pulled = _pulled(self._algorithm)
        self._move(self._held_back & ~self._by_optimizer, 1)  # a rebuilt tensor is where it would have been anyway
        self._left = self._sample.read() if self._held_back.any() else updated
        self._trials += 1

    def _move(self, chosen: Tensor, sign: int) -> None:
        """Add the last average to the samples of some tensors, or subtract it."""
        pairs = zip(self._sample.views(), self._shift.split(self._sample.sizes), strict=True)
        with hidden_from_autograd(compress(self._sample.tensors, chosen.tolist())):  # a closure's graph may be in use
            for view, shift in compress(pairs, chosen.tolist()):
                view.add_(shift, alpha=sign)

    def _is_undone(self, rest: Tensor) -> Tensor:
        """Return for each tensor whether `rest`, what is left of the average's change, is less than half of it."""
        rest, shift = torch.stack([rest, self._shift]).cpu()
        rests, shifts, moved = self._sample.norms(torch.stack([rest, shift, shift.sign()]))
        return (rests < shifts / 2) & (moved.square().round() >= MIN_MOVED)

    def _refuse_optimizer(self, names: list[str]) -> None:
        optimizer = getattr(self._algorithm.optimizer, "of_whole_tensors", self._algorithm.optimizer)
        self._refuse(
            f"{type(optimizer).__name__} erases every average of {listed(names)}: it computes the weights from its "
            "own state, so learners would train independently. Use an optimizer that adds its update to the "
            "current weights, such as AdamW, or set DPSGD_ALGO=ssgd"
        )

    def _report(self) -> None:
        algorithm = self._algorithm
        if names := list(compress(algorithm.parameters.names, self._by_optimizer.tolist())):
            self._refuse_optimizer(names)
        if names := list(compress(algorithm.parameters.names, self._by_script.tolist())):
            self._may_warn = False
            log.warning(
                "every average of %s is undone between steps, so learners drift apart. The script probably overwrites "
                "these weights from a copy of its own: give that copy to the optimizer instead",
                listed(names),
            )


def _pulled(algorithm: Decentralized) -> list[str]:
    """Return the names of the tensors in which a small copy of the optimizer steadily undoes a change."""
    optimizer = algorithm.optimizer
    # The optimizer of a sharded model may communicate, and the pull of a schedule-free one fades after a few steps
    if hasattr(optimizer, "of_whole_tensors") or schedule_free.is_training(optimizer) is not None:
        return []
    try:
        with trial(optimizer) as plain, trial(optimizer) as changed:
            distances = []
            for step in range(PULL_STEPS + 1):
                gradients = [plain.draw(p, 1e-3) for p in plain.weights]
                changed.step([gradient.clone() for gradient in gradients])
                plain.step(gradients)
                for p in changed.weights if step == 0 else ():  # the first step may copy the weights
                    p.detach().add_(plain.draw(p, 0.01))
                distances.append([p.dist(q).item() for p, q in zip(plain.weights, changed.weights, strict=True)])
    except Exception:  # third-party code may raise anything. The trials on the sample continue
        log.debug("a small copy of the optimizer has failed", exc_info=True)
        return []
    kept = torch.tensor(distances, device="cpu").log().diff(dim=0).median(0).values.exp()
    pulled = set(map(id, compress(algorithm.held_parameters(), (kept[plain.stand_ins] < 1 - PULL).tolist())))
    return [name for name, p in algorithm.parameters.named().items() if id(p) in pulled]
