"""Notice when a script skips `step()` because the gradient norm is too large or not finite.

Under DistributedDataParallel (DDP) all ranks see the same norm, and skip together. Here each learner has its own
gradient. One that skips must still average, or its partners would wait for it.

Scripts also discard gradients for other reasons, in a GAN or for diagnostics. So discarded gradients count as a skipped
step only if they come from as many backward passes as the last step had, no other optimizer has stepped since, and they
were clipped, are not finite, or were computed through DDP, which expects the same passes on every rank.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from torch import Tensor
from torch.utils.hooks import RemovableHandle

from horovod_dpsgd.pytorch import hooks, tensors


class Skips:
    """Counts the skipped steps of an optimizer, by a hook on one of its parameters.

    owed: the skipped steps that are still to be averaged. is_through_ddp: whether the last forward pass was.
    """

    def __init__(self, parameters: Callable[[], Iterable[Tensor]]) -> None:
        self._parameters = parameters
        self.owed = self._passes = 0
        self.is_through_ddp = False
        self._passes_of_step: int | None = None
        self._handle: RemovableHandle | None = None
        self._gradient: Tensor | None = None  # of the watched parameter, if no step has used it yet
        self._watched: Tensor | None = None

    def note_new_parameters(self) -> None:
        if not any(p is self._watched for p in self._parameters()):
            self._gradient = None
            self._watch([p for p in self._parameters() if p.requires_grad])

    def note_step(self) -> None:
        """Call it when this optimizer has stepped."""
        self._passes_of_step, self._passes, self._gradient = self._passes or None, 0, None
        self.owed = 0  # what was discarded inside the step, by a closure
        if self._watched is None or self._watched.grad is None:
            self._watch([p for p in self._parameters() if p.requires_grad and p.grad is not None])

    def note_other_step(self) -> None:
        """Call it when another optimizer has stepped: the last backward pass may have been for that one."""
        self._gradient = None

    def note_discarded(self) -> None:
        """Call it before the gradients are set to zero."""
        gradient, self._gradient = self._gradient, None
        if gradient is None or self._passes < (self._passes_of_step or 0):
            return
        is_expected = self.is_through_ddp and self._passes_of_step is not None
        gradients = [gradient, *(p.grad for p in self._parameters() if p.grad is not None)]
        if is_expected or tensors.version(gradient) != self._version or not all(g.sum().isfinite() for g in gradients):
            self.owed, self._passes = self.owed + 1, 0

    def look(self) -> None:
        """Notice gradients that were discarded by other means, such as `model.zero_grad()`."""
        if self._watched is not None and self._watched.grad is not self._gradient:
            self.note_discarded()

    def close(self) -> None:
        if self._handle:
            self._handle.remove()

    def _watch(self, candidates: list[Tensor]) -> None:
        self.close()
        self._watched = candidates[-1] if candidates else None
        if self._watched is not None:
            self._handle = hooks.after_gradient(self._watched, self._note_pass)

    def _note_pass(self, gradient: Tensor) -> None:
        self.look()
        self._passes, self._gradient, self._version = self._passes + 1, gradient, tensors.version(gradient)
