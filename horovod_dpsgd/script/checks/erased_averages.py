"""Measure whether averages persist, on a sample of each tensor: an optimizer or a script may overwrite them.

An update that undoes the average proves nothing by itself, because a learner's own gradient also pulls the weights
back. So an optimizer is refused only if its trial steps have undone a change too (`OptimizerTraits.erases`).
"""

from collections.abc import Callable
from itertools import compress

import torch
from torch import Tensor

from horovod_dpsgd.algorithms.decentralized import Decentralized
from horovod_dpsgd.pytorch.samples import Sample
from horovod_dpsgd.script.observer import StepObserver
from horovod_dpsgd.script.warnings import listed, log

EVERY = {True: 16, False: 64}  # exchanges between two series of measurements, by whether the weights are on a CPU
IN_A_ROW = 12  # averages that must be undone before a warning
MIN_MOVED = 3  # numbers of a tensor that the average must have moved: one or two may rest at a bound
WARNINGS = (
    "every average of %s is undone by the optimizer's update. If it computes the weights from its own state, learners "
    "train independently: use an optimizer that adds its update to the current weights, such as AdamW",
    "every average of %s is undone between steps, so learners drift apart. The script probably overwrites these "
    "weights from a copy of its own: give that copy to the optimizer instead",
)


class ErasedAverageCheck(StepObserver):
    """Watches a series of averages now and then, which ends as soon as no tensor is under suspicion: usually at once.

    Args:
        refuse: Raises ValueError with a message, on all learners.
    """

    def __init__(self, algorithm: Decentralized, refuse: Callable[[str], None]) -> None:
        self._algorithm = algorithm
        self._refuse = refuse

    def note_new_exchange(self) -> None:
        algorithm = self._algorithm
        self._sample = Sample(algorithm.parameters.parameters)
        self._seen = 0
        self._unmixed: Tensor | None = None  # the sample before the last average
        self._left: Tensor | None = None  # the sample as the update after that average has left it
        # Trial steps cannot judge master weights: they overwrite the model's, but are averaged themselves
        erases = None if algorithm.masters.of else algorithm.rescaler.traits.erases
        erased = set(map(id, compress(algorithm.held_parameters(), erases or ())))
        self._may_refuse = erases is not None
        may_warn = algorithm.learners.rank == 0
        watched = [(id(t) in erased if self._may_refuse else may_warn, may_warn) for t in self._sample.tensors]
        # Whether the optimizer, and whether the script, may erase the averages of each tensor: [2, tensors]
        self._watched = self._suspects = torch.tensor(watched, device="cpu").T

    def before_average(self) -> None:
        algorithm = self._algorithm
        exchange = algorithm.topology.exchange(algorithm.step)
        every = EVERY[algorithm.parameters.device.type == "cpu"]
        if exchange is not None and (self._seen or exchange % every == every - 1) and self._suspects.any():
            has_partners = algorithm.topology.partners(algorithm.step, algorithm.counterparts.rank)
            self._unmixed = self._sample.read() if has_partners else None

    def before_update(self) -> None:
        if self._unmixed is not None:
            self._shift = self._sample.read() - self._unmixed

    def after_update(self) -> None:
        if self._unmixed is not None:
            self._left = self._sample.read()
            self._rest = self._left - self._unmixed
            self._unmixed = None

    def begin_step(self) -> None:
        """See whether the update, or the script since then, has left less than half of the last average's change."""
        if self._left is None:
            return
        changes = torch.stack([self._rest, self._sample.read() - self._left + self._shift, self._shift]).cpu()
        *rests, shifts = self._sample.norms(changes)
        moved = self._sample.norms(changes[2].sign())
        self._suspects = self._suspects & (torch.stack(rests) < shifts / 2) & (moved.square().round() >= MIN_MOVED)
        self._left = None
        self._seen += 1
        names = [list(compress(self._algorithm.parameters.names, row)) for row in self._suspects.tolist()]
        if self._may_refuse and names[0]:
            optimizer = self._algorithm.replica.script_optimizer
            self._refuse(
                f"{type(optimizer).__name__} erases every average of {listed(names[0])}: it computes the weights from "
                "its own state, so learners would train independently. Use an optimizer that adds its update to the "
                "current weights, such as AdamW, or set DPSGD_ALGO=ssgd"
            )
        elif self._seen == IN_A_ROW:
            self._watched = self._watched & ~self._suspects.any(1, keepdim=True)  # each warning is logged once
            for warning, undone in compress(zip(WARNINGS, names, strict=True), names):
                log.warning(warning, listed(undone))
        if self._seen == IN_A_ROW or not any(names):
            self._seen = 0
            self._suspects = self._watched
