"""Keep the frozen base of a LoRA run out of its checkpoints, which hold only its fingerprints.

With `save_frozen`, the run folder has one copy of the base for all learners and checkpoints.
"""

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from horovod_dpsgd.algorithms.moving import fingerprint
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system.checkpoint_files import damage, peek, write_state

FILE = "frozen.pt"


def leave_out(state: dict[str, Any], names: Collection[str]) -> dict[str, Tensor]:
    """Remove these weights from an algorithm's state, and return them."""
    base = {name: state["model"].pop(name) for name in names}
    if base:
        state["left_out"] = fingerprints(base, names)
    return base


def write_once(run: Path, model: nn.Module, without: Collection[str]) -> None:
    """Write the model's untrained tensors to the run folder, except those named, unless it has them."""
    if not (run / FILE).exists():
        state = model.state_dict(keep_vars=True)
        frozen = {name: t.data.cpu() for name, t in state.items() if not (t.requires_grad or name in without)}
        write_state(run / FILE, frozen)


def saved(run: Path) -> dict[str, Any]:
    """Return the run's copy of the base, which is empty if it has none. Raises DataError if it is damaged."""
    path = run / FILE
    if not path.exists():
        return {}
    problem = damage(path)
    if problem:
        raise DataError(f"{path} is damaged ({problem}): remove it, since the pretrained model has the same weights")
    return dict(peek(path))


def restore(state: dict[str, Any], model: nn.Module) -> None:
    """Add the model's weights that an algorithm's state lacks. Raises DataError if it was trained with others."""
    weights = model.state_dict() | state["model"]
    left_out = state.pop("left_out", {})
    check(left_out, fingerprints(weights, left_out.keys() & weights))
    state["model"].update({name: weights[name] for name in left_out})


def fingerprints(weights: Mapping[str, Tensor], names: Collection[str]) -> dict[str, int]:
    return {name: fingerprint(weights[name]) for name in names}


def check(trained_with: Mapping[str, int], own: Mapping[str, int]) -> None:
    """Raise DataError unless these `fingerprints` of a run's base are among those of this process."""
    for name, expected in trained_with.items():
        if own.get(name) != expected:
            raise DataError(f"the run was trained on another base model: {name} differs. Restore that model's files")
