"""Let a script's own `clip_grad_norm_` clip about as much as it does under DDP (`scale_clipping`)."""

from torch import Tensor

from horovod_dpsgd.algorithms.adaptable import Adaptable
from horovod_dpsgd.pytorch import clipping, ddp
from horovod_dpsgd.pytorch.optimizers import parameters_of
from horovod_dpsgd.script.observer import StepObserver


class ScaledClipping(StepObserver):
    """Applies the algorithm's `clip_factor` to each call that clips any of the optimizer's shared parameters."""

    def __init__(self, algorithm: Adaptable) -> None:
        self._algorithm = algorithm
        self._shared: set[int] = set()
        self.note_new_options()

    def note_new_options(self) -> None:
        clipping.remove(self._factor)
        if self._algorithm.settings.scale_clipping:
            clipping.add(self._factor)

    def note_new_exchange(self) -> None:
        algorithm = self._algorithm
        held = [*parameters_of(algorithm.replica.script_optimizer), *algorithm.exchanged()]
        self._shared = set(map(id, held)) - ddp.ignored(algorithm.model)

    def _factor(self, parameters: list[Tensor]) -> float | None:
        return None if self._shared.isdisjoint(map(id, parameters)) else self._algorithm.clip_factor

    def end(self) -> None:
        clipping.remove(self._factor)
