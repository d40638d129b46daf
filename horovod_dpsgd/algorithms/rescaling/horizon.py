"""Let a learner's second moment remember as many samples as DDP's does.

A learner sees 1/n of the samples. With the script's beta_2, the second moment of a rare token or class is too small
until that occurs, and is then dominated by that one gradient. So the steady push down gets long steps, and the rare
push up a short one. beta_2^(1/n) corrects that (Marek et al. 2025, arXiv 2507.07101), but reacts too slowly when all
gradients grow. A tensor's moment v is therefore treated as a pattern times a level:

    pattern   Adam runs with beta_2^(1/m). So it averages over m times as many steps: the horizon, from 1 to 2n
    level     every ten steps, and at once after a surge, v is scaled to the sum that beta_2 itself would have given

Since v keeps the level of the script's beta_2, the optimizer's state means the same with any n, and without rescaling.

m is 2n unless the level is above its own long-term average: at the start, after a surge, and after the script has reset
the moments. The pattern then rests on a few gradients, and has to forget them sooner.
"""

import math
from dataclasses import astuple, dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from horovod_dpsgd.algorithms.rescaling.groups import Group, LongerHorizon
from horovod_dpsgd.pytorch.devices import Readback
from horovod_dpsgd.pytorch.dtensor import local, sum_over_shards
from horovod_dpsgd.pytorch.tensors import version

# n would give DDP's number of samples. Twice that makes up for the first steps, in which no `profiles` are averaged
HORIZON_PER_LEARNER = 2
MAX_BETA = 0.9999  # float32 cannot follow a much slower decay
CORRECTION_GRID = 0.03  # bias corrections are rounded by this much, so that tensors share a parameter group
SURGE_FRACTION = 0.25  # in a surge, this fraction of the tensors' squared gradients grow ...
SURGE_GROWTH = 4  # ... by this factor
SURGE_DECAY = 0.9  # of the average to which they are compared


class Moment(NamedTuple):
    """A parameter, its group, and its state in the optimizer, which is empty before its first update."""

    parameter: Tensor
    group: Group
    state: dict[str, Any]

    @property
    def values(self) -> Tensor:
        return self.state["exp_avg_sq"]

    def for_sums(self) -> Tensor:
        """Return this rank's values in a fixed order, so that the ranks of a learner get bitwise equal sums.

        One of them may have loaded its state in another memory format.
        """
        return local(self.values).contiguous()


@dataclass
class Window:
    """One tensor's updates since its level was last corrected.

    Attributes:
        step: Adam's step count at the start.
        excess: The level over its long-term average at the start, 1 or more.
        horizon: m in these updates.
        updates: Their number.
        decay: The product of the beta_2 that Adam has used in them.
        script_decay: The product of the script's beta_2 in them.
    """

    step: float
    excess: float
    horizon: float
    updates: int = 0
    decay: float = 1.0
    script_decay: float = 1.0


class Sums(NamedTuple):
    """The sums and step counts of some moments, on their way to the host."""

    moments: dict[int, Moment]
    totals: Readback
    steps: Readback


class StartingSums(NamedTuple):
    """The sums of the moments at these positions when their windows began."""

    positions: list[int]
    totals: Readback


class MomentHorizons:
    """Chooses beta_2 for each tensor, and corrects the level of its moment. Tensors are known by their position."""

    def __init__(self) -> None:
        self._windows: dict[int, Window] = {}
        self._starts: StartingSums | None = None
        self._versions: dict[int, tuple[int, int]] = {}  # of each moment, as the last update has left it
        self._usual_squares: Tensor | None = None
        self._last_squares: Readback | None = None

    def forget_changed(self, moments: dict[int, Moment]) -> None:
        """Start anew with the moments that the script has reset, padded or replaced since the last update."""
        for i in list(self._windows):
            if i not in moments or self._versions.get(i) not in (None, _version(moments[i])):
                del self._windows[i]

    def note_versions(self, moments: dict[int, Moment]) -> None:
        self._versions = {i: _version(moment) for i, moment in moments.items() if i in self._windows}

    def has_surged(self, squares: Tensor) -> bool:
        """Return whether the gradients of the previous update were far larger than usual.

        Args:
            squares: Each tensor's sampled squared norm in this update, in parts: [parts, tensors]. It is read at the
                next call, when a GPU has long computed it.
        """
        last = self._last_squares
        self._last_squares = Readback(squares)
        previous = None if last is None else last.result().sum(0).nan_to_num(0, 0)
        if previous is None or len(previous) != squares.shape[1]:
            self._usual_squares = None
            return False
        usual = previous if self._usual_squares is None else self._usual_squares
        self._usual_squares = previous.lerp(usual, SURGE_DECAY)
        grown = (previous > SURGE_GROWTH * usual).sum()
        return bool(grown > SURGE_FRACTION * previous.count_nonzero())

    def begin_update(self, moments: dict[int, Moment]) -> dict[int, LongerHorizon]:
        """Return the settings of the tensors that have a gradient and a horizon above 1."""
        chosen = {}
        for i, window in self._windows.items():
            if moments[i].parameter.grad is None:
                continue
            beta = float(moments[i].group["betas"][1])
            longer = max(beta, min(MAX_BETA, beta ** (1 / window.horizon)))
            window.updates += 1
            window.decay *= longer
            window.script_decay *= beta
            if longer > beta:
                step = window.step + window.updates
                correction = math.log((1 - beta**step) / (1 - longer**step)) / 2
                chosen[i] = LongerHorizon(longer, math.exp(CORRECTION_GRID * round(correction / CORRECTION_GRID)))
        return chosen

    @staticmethod
    def measure(moments: dict[int, Moment]) -> Sums:
        """Start what `correct_levels` needs. Collective among the ranks that share a sharded model."""
        steps = [local(moment.state["step"]) for moment in moments.values()]
        device = next((step.device for step in steps if not step.is_cpu), "cpu")  # fused optimizers count on the GPU
        stacked = torch.stack([step.to(device, non_blocking=True) for step in steps])
        return Sums(moments, _sums(moments), Readback(stacked))

    def correct_levels(self, measurement: Sums, n: float) -> dict[int, float]:
        """Scale each moment to the level of the script's beta_2, and begin new windows. Returns the scales."""
        before = self._starts
        starts = dict(zip(before.positions, before.totals.result().tolist(), strict=True)) if before else {}
        windows = self._windows
        self._windows = {}
        scales = {}
        longest = HORIZON_PER_LEARNER * n if n > 1 else 1.0
        sums = measurement.totals.result().tolist()
        steps = measurement.steps.result().tolist()
        for i, total, step in zip(measurement.moments, sums, steps, strict=True):
            if i in windows:
                scales[i], excess = _level(windows[i], starts[i], total, longest)
            else:
                scales[i] = 1.0
                excess = longest
            self._windows[i] = Window(step, excess, _rounded_horizon(longest / excess, longest))
        scaled = {i: scale for i, scale in scales.items() if scale != 1}
        if scaled:
            torch._foreach_mul_([local(measurement.moments[i].values) for i in scaled], list(scaled.values()))
        levels = [total * scale for total, scale in zip(sums, scales.values(), strict=True)]
        self._starts = StartingSums(list(scales), Readback(torch.tensor(levels, dtype=torch.float64, device="cpu")))
        return scales

    def note_changed_sums(self, moments: dict[int, Moment]) -> None:
        """Call it if the library has changed the moments right after `correct_levels`. Collective like `measure`."""
        self._starts = StartingSums(list(moments), _sums(moments))

    def state_dict(self) -> dict[str, Any]:
        return {
            "windows": [[i, *astuple(window)] for i, window in self._windows.items()],
            "starts": self._starts and [self._starts.positions, self._starts.totals.result()],
            "usual_squares": self._usual_squares,
            "last_squares": self._last_squares and self._last_squares.result(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of `state_dict` into a new object."""
        self._windows = {i: Window(*values) for i, *values in state["windows"]}
        if state["starts"]:
            positions, totals = state["starts"]
            self._starts = StartingSums(positions, Readback(totals))
        if state["last_squares"] is not None:
            self._last_squares = Readback(state["last_squares"])
            self._usual_squares = state["usual_squares"]


def _level(window: Window, start: float, total: float, longest: float) -> tuple[float, float]:
    """Return the scale for a moment whose sum has gone from `start` to `total` in the window, and its new excess."""
    if window.decay == 1:  # it had no gradient
        return 1.0, min(longest, window.excess)
    if not 0.99 * window.decay * start < total < math.inf:  # Adam cannot have done that, or all gradients are zero
        return 1.0, longest
    squares = max(0.0, (total - window.decay * start) / (1 - window.decay))  # the mean squared norm of the gradients
    level = window.script_decay * start + (1 - window.script_decay) * squares
    long_decay = window.script_decay ** (1 / longest)
    long_term = long_decay * start / window.excess + (1 - long_decay) * squares
    scale = 1.0 if window.decay == window.script_decay else level / total
    if not long_term:
        return scale, longest
    return scale, min(longest, max(1.0, level / long_term))


def _rounded_horizon(horizon: float, longest: float) -> float:
    """Round to about a power of two, since each value takes a parameter group."""
    if longest == 1:
        return 1.0
    levels = math.ceil(math.log2(longest))
    return float(longest ** (round(levels * math.log(horizon, longest)) / levels))


def _sums(moments: dict[int, Moment]) -> Readback:
    tensors = [moment.for_sums() for moment in moments.values()]
    # On a CPU `norm` loses the small terms of a large tensor. On a GPU it takes few kernels for all tensors
    sums = [t.sum() for t in tensors] if tensors[0].is_cpu else torch._foreach_norm(tensors, 1)
    return Readback(sum_over_shards(torch.stack(sums), [moment.parameter for moment in moments.values()]))


def _version(moment: Moment) -> tuple[int, int]:
    return id(moment.values), version(moment.values)
