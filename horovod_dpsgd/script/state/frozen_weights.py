"""The model weights in the optimizer's state dict. A large frozen base is left out: the script loads it itself.

Entries that exist only in the model or only in the saved state are skipped with a warning.
"""

from collections.abc import Callable, Collection
from typing import Any

import torch
from torch import Tensor

from horovod_dpsgd.algorithms.adaptable import Adaptable
from horovod_dpsgd.algorithms.moving import INTEGER_DTYPES, fingerprint
from horovod_dpsgd.pytorch.state import own_names, with_metadata
from horovod_dpsgd.pytorch.tensors import is_wrapper, unwrapped
from horovod_dpsgd.script.warnings import listed, log
from horovod_dpsgd.upgrade import earlier_fingerprints

LARGE = 4096  # numbers: fewer are not worth leaving out


class SavedWeights:
    """Leaves out the frozen weights and buffers that training has not changed, if they are most of the model."""

    def __init__(self, algorithm: Adaptable, merged: Collection[str]) -> None:
        """merged: a live view of the names of the frozen weights that `averaged()` could not restore."""
        self._algorithm = algorithm
        self._merged = merged
        self._at_start: dict[str, int] | None = None
        self.expected: dict[str, int] = {}  # what a loaded state has left out
        self._fingerprint_functions = fingerprint_functions({})
        self.has_other_base = False  # than that state was trained with

    def _named(self) -> list[tuple[str, Tensor]]:
        model = self._algorithm.model
        return [*model.named_parameters(remove_duplicate=False), *model.named_buffers(remove_duplicate=False)]

    def _tensors(self) -> dict[str, Tensor]:
        return {name: t for name, t in unwrapped(self._named()) if is_plain(t)}

    def _state(self) -> tuple[dict[str, Any], dict[str, Tensor]]:
        """Return the model's state dict without frozen wrappers, which cannot be copied or sent, and what they wrap."""
        wrappers = {name: t for name, t in self._named() if is_wrapper(t) and not t.requires_grad}
        model = self._algorithm.model.state_dict()
        wrapped = dict(unwrapped(wrappers.items()))
        return {name: t for name, t in model.items() if name not in wrappers and name not in wrapped}, wrapped

    def frozen(self) -> dict[str, int]:
        """Return the fingerprints of the tensors that are not trained; none if they are few, or the smaller part."""
        tensors = self._tensors()
        exchanged = {id(p) for p in self._algorithm.exchanged()}
        frozen = {name: t for name, t in tensors.items() if not (t.requires_grad or id(t) in exchanged)}
        is_large = sum(t.numel() for t in frozen.values()) > max(LARGE, sum(t.numel() for t in tensors.values()) / 2)
        return {name: fingerprint(t) for name, t in frozen.items()} if is_large else {}

    def begin(self) -> None:
        """Call it when training begins or resumes."""
        frozen = self.frozen()
        expected = self.expected
        self.expected = {}
        differing = [
            name
            for name, t in self._tensors().items()
            if name in expected and expected[name] != frozen.get(name)
            if all(expected[name] != of(t) for of in self._fingerprint_functions)
        ]
        self.has_other_base = bool(differing)
        if differing:
            log.warning(
                "frozen weights differ from those that the loaded optimizer state was trained with (%s). That state "
                "does not hold them: load the model's state dict too",
                listed(differing),
            )
        # What a loaded state held had changed before, and has to be saved again
        self._at_start = {name: value for name, value in frozen.items() if not expected or name in expected}

    def save(self, with_base: bool = False) -> dict[str, Any]:
        """Return the model's weights for the optimizer's state dict.

        Args:
            with_base: Whether to leave nothing out, unless `averaged()` could not restore the base.
        """
        model, wrapped = self._state()
        frozen = self.frozen()
        at_start = frozen if self._at_start is None else self._at_start
        # A run that resumed with a merged base would have its adapter twice
        merged = {name: at_start[name] for name in self._merged if name in at_start}
        unchanged = {name: value for name, value in frozen.items() if at_start.get(name) == value} | merged
        base = {name: unchanged[name] for name in model | wrapped if name in unchanged}
        if with_base and not merged:  # the learner that loads this must know what it can leave out of its states
            return {"model": model, "wrapped": wrapped, "left_out": {}, "unchanged": base}
        model, wrapped = ({name: t for name, t in part.items() if name not in base} for part in (model, wrapped))
        return {"model": model, "wrapped": wrapped, "left_out": base}

    def completed(self, saved: dict[str, Any]) -> dict[str, Any]:
        """Return all weights from the result of `save`, with this model's names."""
        model, wrapped = self._state()
        left_out = saved.get("unchanged") or saved["left_out"]
        weights = saved["model"] | saved["wrapped"]
        names = own_names([*weights, *left_out], model | wrapped)
        self.expected = {names[name]: value for name, value in left_out.items()}
        self._fingerprint_functions = fingerprint_functions(saved)
        kept = {name: t for name, t in (model | wrapped).items() if name in self.expected}
        return kept | {names[name]: t for name, t in weights.items()}

    def has_dtypes_of(self, weights: dict[str, Any]) -> bool:
        own = self._tensors()
        return all(getattr(weights[name], "dtype", None) == own[name].dtype for name in own.keys() & weights)

    def restore(self, weights: dict[str, Any]) -> None:
        """Load the result of `completed` into the model."""
        model, wrapped = self._state()
        differing = sorted(weights.keys() ^ (model | wrapped).keys())
        if differing:
            log.warning("not restored, because the model or the optimizer's state lacks them: %s", listed(differing))
        for name in wrapped.keys() & weights:
            wrapped[name].detach().copy_(weights.pop(name))
        weights = with_metadata(weights, self._algorithm.model.state_dict())
        try:
            self._algorithm.model.load_state_dict(weights)  # a model's own method may not take `strict`
        except RuntimeError:  # quantized layers save more than they load, and some models only their adapters
            self._algorithm.model.load_state_dict(weights, strict=False)


def fingerprint_functions(saved: dict[str, Any]) -> list[Callable[[Tensor], int]]:
    """Return the functions that may have made the fingerprints in a loaded state."""
    return [fingerprint, *earlier_fingerprints(saved)]


def is_plain(t: Tensor) -> bool:
    """Return whether a tensor has a `fingerprint`."""
    return type(t.data) is Tensor and t.layout == torch.strided and t.itemsize in INTEGER_DTYPES
