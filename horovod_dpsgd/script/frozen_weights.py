"""What the optimizer's state dict holds of the model: not a large frozen base, which the script has anyway."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from horovod_dpsgd.algorithms.adaptable import Adaptable
from horovod_dpsgd.algorithms.moving import WORDS, fingerprint
from horovod_dpsgd.pytorch.state import own_names
from horovod_dpsgd.script.warnings import listed, log

LARGE = 4096  # numbers: fewer are not worth leaving out


class Contents:
    """Leaves out the frozen weights and buffers that training has not changed, if they are most of the model."""

    def __init__(self, algorithm: Adaptable) -> None:
        self._algorithm = algorithm
        self._at_start: dict[str, int] | None = None
        self._expected: dict[str, int] = {}  # what a loaded state has left out

    def _tensors(self) -> dict[str, Tensor]:
        model = self._algorithm.model
        named = (*model.named_parameters(remove_duplicate=False), *model.named_buffers(remove_duplicate=False))
        return {name: t for name, t in named if is_plain(t)}

    def _frozen(self) -> dict[str, int]:
        """Return the fingerprints of the tensors that are not trained; none if they are few, or the smaller part."""
        tensors, exchanged = self._tensors(), {id(p) for p in self._algorithm.exchanged()}
        frozen = {name: t for name, t in tensors.items() if not (t.requires_grad or id(t) in exchanged)}
        is_large = sum(t.numel() for t in frozen.values()) > max(LARGE, sum(t.numel() for t in tensors.values()) / 2)
        return {name: fingerprint(t) for name, t in frozen.items()} if is_large else {}

    def begin(self) -> None:
        """Call it when training begins or resumes."""
        frozen, expected, self._expected = self._frozen(), self._expected, {}
        unfrozen = expected.keys() - frozen
        now = frozen | {name: fingerprint(t) for name, t in self._tensors().items() if name in unfrozen}
        if differing := [name for name, saved in expected.items() if now.get(name, saved) != saved]:
            log.warning(
                "frozen weights differ from those that the loaded optimizer state was trained with (%s). That state "
                "does not hold them: load the model's state dict too",
                listed(differing),
            )
        # What a loaded state held had changed before, and has to be saved again
        self._at_start = {name: value for name, value in frozen.items() if not expected or name in expected}

    def save(self, whole: bool) -> dict[str, Any]:
        model, frozen = self._algorithm.model.state_dict(), {} if whole else self._frozen()
        at_start = frozen if self._at_start is None else self._at_start
        left_out = {name: value for name, value in frozen.items() if name in model and at_start.get(name) == value}
        return {"model": {name: t for name, t in model.items() if name not in left_out}, "left_out": left_out}

    def completed(self, saved: dict[str, Any]) -> dict[str, Any]:
        """Return a state dict for the model from the result of `save`, with this model's names."""
        model, left_out = self._algorithm.model.state_dict(), saved.get("left_out", {})
        names = own_names([*saved["model"], *left_out], model)
        self._expected = {names[name]: value for name, value in left_out.items()}
        kept = {name: t for name, t in model.items() if name in self._expected}
        return kept | {names[name]: t for name, t in saved["model"].items()}


def is_plain(t: Tensor) -> bool:
    """Return whether a tensor has a `fingerprint`."""
    return type(t.data) is Tensor and not t.is_sparse and t.itemsize in WORDS


def dtypes(state: dict[str, Any]) -> dict[str, object]:
    return {name: value.dtype for name, value in state.items() if isinstance(value, Tensor)}
