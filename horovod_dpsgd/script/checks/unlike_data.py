"""Notice that the ranks train on different kinds of data, as when each reads another part of a sorted data set.

With shuffled data, only noise separates a learner from the others, so the averages move it in ever new directions. With
unlike data its gradients keep pulling it to one side, and the averages keep moving it back. So the check adds up these
moves over windows of steps, and compares the directions of the sums. It reads a few hundred weights, and sends nothing.

A random shard that a rank keeps for many epochs pulls as steadily as sorted data do, so no threshold tells them apart.

The check needs a few hundred steps, and misses mild differences and ranks that move from one sorted file to the next.
It is off with `asynchronous=True`, `slow_momentum`, `outer_lr`, and optimizers other than PyTorch's and our LAMB.
"""

from collections.abc import Callable

import torch
from torch import Tensor
from torch.nn import functional

from horovod_dpsgd.algorithms.adaptable import is_of_pytorch
from horovod_dpsgd.algorithms.decentralized import Decentralized
from horovod_dpsgd.algorithms.dpsgd import DPSGD
from horovod_dpsgd.pytorch.devices import Readback
from horovod_dpsgd.pytorch.samples import Sample
from horovod_dpsgd.script.observer import StepObserver
from horovod_dpsgd.script.warnings import log
from horovod_dpsgd.topology import Lazy

WINDOW = 20  # exchanges whose moves are added up, at least
WINDOWS = 8  # in one measurement
MIN_WINDOWS = 6  # in one that the end of the run cuts short
LAG = 3  # windows between two sums that are compared. Momentum makes closer ones similar for any data
THRESHOLD = 0.5  # for the mean cosine between such sums
MAX_EXCHANGES = 2000  # a longer measurement is given up, which limits its samples to 8 MB
MAX_TENSORS = 16  # that are sampled, so that the cost does not grow with the model
MIN_MOVED = 8  # weights: fewer can keep their direction by chance


def can_check(algorithm: Decentralized) -> bool:
    """Return whether only the data can pull a learner to one side for long.

    A slow or outer momentum does that too, and so may the state of an unknown optimizer, or a learner's speed in an
    asynchronous job.
    """
    if not isinstance(algorithm, DPSGD) or algorithm.counterparts.size == 1:
        return False
    if algorithm.settings.slow_momentum or algorithm.settings.outer:
        return False
    return is_of_pytorch(algorithm.replica.script_optimizer)


def keeps_direction(sums: Tensor) -> bool:
    """Return whether the sums [WINDOWS, weights] of successive windows point the same way."""
    if sums.any(0).sum() < MIN_MOVED:
        return False
    directions = functional.normalize(sums.double(), dim=1)
    cosines = directions @ directions.T
    # Noise that lies mostly in a few directions can pass the threshold, but it also reverses now and then.
    never_reverses = cosines.min() > 0
    return bool(never_reverses and cosines.diagonal(LAG).mean() > THRESHOLD)


class UnlikeDataCheck(StepObserver):
    """Warns once if the averages keep moving this learner the same way. It measures ever more rarely.

    Args:
        has_idle_peers: Returns whether other learners have run out of batches. They then hold this one back, too.
    """

    def __init__(self, algorithm: Decentralized, has_idle_peers: Callable[[], bool]) -> None:
        self._algorithm = algorithm
        self._has_idle_peers = has_idle_peers
        self._steps = 0
        self._next_start: float = 0  # the value of `_steps` at which a measurement begins
        self._measured: Readback | None = None

    def note_new_exchange(self) -> None:
        parameters = self._algorithm.parameters.parameters
        stride = -(-len(parameters) // MAX_TENSORS) | 1  # odd: an even one may find only biases
        self._sample = Sample(parameters[::-stride])
        self._reset()

    def _reset(self) -> None:
        # The samples around each average. They are added up only at the end, so that a step just copies them.
        self._before: list[Tensor] = []
        self._after: list[Tensor] = []
        self._window_starts: list[int] = []  # indices into these lists
        self._left_in_window = 0.0  # exchanges

    def before_average(self) -> None:
        algorithm = self._algorithm
        if self._steps < self._next_start or algorithm.topology.exchange(algorithm.step) is None:
            return
        if self._has_idle_peers():
            self._reset()
            return
        if self._left_in_window <= 0:
            self._window_starts.append(len(self._before))
            self._left_in_window = _window_length(algorithm)
        self._left_in_window -= _strength(algorithm)  # weak averages take longer to undo noise
        self._after_average()  # if an exception has cut the last step short
        self._before.append(self._sample.copy())

    def before_update(self) -> None:
        self._after_average()

    def end_step(self) -> None:
        self._after_average()  # if the average has followed the update, or there was no update
        self._steps += 1
        is_complete = len(self._window_starts) == WINDOWS and self._left_in_window <= 0
        if is_complete:
            self._measured = Readback(self._sums_of_moves())
        if is_complete or len(self._before) >= MAX_EXCHANGES:
            self._next_start = max(self._steps, 4 * self._next_start)
            self._reset()
        if self._measured and self._measured.is_ready():
            self._judge()

    def _after_average(self) -> None:
        if len(self._after) < len(self._before):
            self._after.append(self._sample.copy())

    def _sums_of_moves(self) -> Tensor:
        """Return how far the averages of each window have moved the sampled weights: [WINDOWS, weights]."""
        moves = torch.stack(self._after) - torch.stack(self._before)
        moves = moves.float().nan_to_num_(0.0, 0.0, 0.0)  # weights may be infinite, as in a mask
        windows = moves.tensor_split(self._window_starts[1:])
        return torch.stack([window.sum(0) for window in windows])

    def finish(self) -> None:
        self._judge()
        whole_windows = len(self._window_starts) - (self._left_in_window > 0)
        if whole_windows >= MIN_WINDOWS and self._next_start < torch.inf:
            self._after_average()
            self._measured = Readback(self._sums_of_moves()[:whole_windows])
            self._reset()
            self._judge()

    def _judge(self) -> None:
        measured = self._measured
        self._measured = None
        if measured and keeps_direction(measured.result()):
            self._next_start = torch.inf
            log.warning(
                "rank 0's batches keep pulling its weights away from the others'. If you shuffle the data, the likely "
                "cause is a sampler without set_epoch(epoch), which costs little. Otherwise the ranks' data differ, "
                "and DPSGD can end at a much higher loss than DDP or Horovod: shuffle them before you divide them. "
                "To see what it costs, compare with a run under DPSGD_ALGO=ssgd (docs/choosing.md)"
            )


def _strength(algorithm: Decentralized) -> float:
    """Return this step's mixing strength. A script's own topology may use the name `strength` for something else."""
    topology = algorithm.topology
    return topology.strength(algorithm.step) if isinstance(topology, Lazy) else 1.0


def _window_length(algorithm: Decentralized) -> int:
    """Return the exchanges in a window: at least twice as many as the steps for which momentum remembers a gradient."""
    length = WINDOW
    if algorithm.settings.compression_ratio:  # an exchange moves only some of the weights, so the sums are noisier
        length *= 2
    for group in algorithm.optimizer.param_groups:
        match group.get("betas"):  # a script can put anything into a group whose optimizer does not read it
            case [first, *_]:
                momentum = first
            case _:
                momentum = group.get("momentum")
        if isinstance(momentum, float) and momentum < 1:  # reading a tensor could wait for the GPU
            length = max(length, round(2 / (1 - momentum)))
    return length
