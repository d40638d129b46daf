"""Settle `topology: auto` when a run starts. A resumed run keeps that choice, and a new run makes its own.

A stored recipe has the chosen `topology` and `compression`, and `auto_topology` says that the run has chosen them.
"""

from collections.abc import Sequence
from typing import Any

from pydantic import ValidationError
from torch import nn

from horovod_dpsgd.algorithms import auto_topology
from horovod_dpsgd.topology import AUTO, Hierarchical
from horovod_dpsgd.training.config.recipe import ELSEWHERE, Recipe


def settle(recipe: Recipe, model: nn.Module, node_of: Sequence[int]) -> None:
    """Write the choice for a new run of a fixed group into its recipe, which has `matching` until then."""
    if not recipe.auto_topology:
        return
    weights = sum(p.numel() for p in model.parameters() if p.requires_grad)
    name, mixing = auto_topology.choose(recipe.mixing, node_of, weights)
    if name == Hierarchical.name and allows_hierarchical(recipe):
        recipe.topology = name
        recipe.compression = mixing.compression


def allows_hierarchical(recipe: Recipe) -> bool:
    """Return whether the recipe's other keys work with the compressed topology `hierarchical`."""
    keys = recipe.model_dump() | {"topology": Hierarchical.name, "compression": auto_topology.COMPRESSION}
    try:
        Recipe.model_validate(keys, context=ELSEWHERE)
    except ValidationError:
        return False
    return True


def undone(keys: dict[str, Any]) -> dict[str, Any]:
    """Return the keys that turn an earlier run's choice back into "auto". There are none if it has made no choice."""
    if not keys.get("auto_topology"):
        return {}
    if keys.get("topology") == Hierarchical.name:
        return {"topology": AUTO, "auto_topology": False, "compression": "none"}
    return {"topology": AUTO, "auto_topology": False}


def kept(keys: dict[str, Any], stored: Recipe) -> dict[str, Any]:
    """Return the keys that "auto" stands for in a resumed run: those that the run has. Else there are none."""
    if keys.get("topology") != AUTO:
        return {}
    choice: dict[str, Any] = {"topology": stored.topology, "auto_topology": stored.auto_topology}
    if stored.topology == Hierarchical.name and keys.get("compression", "none") == "none":
        choice["compression"] = stored.compression
    return choice
