"""Settle `topology: auto` when a run starts. A resumed run keeps that choice, and a new run makes its own.

A stored recipe has the chosen values. `auto_topology` says that the run has chosen its `topology`, and `auto_keys`
lists the other keys that it has set, which tells them from the user's own.
"""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from pydantic import ValidationError
from torch import nn

from horovod_dpsgd.algorithms import auto_topology
from horovod_dpsgd.job.placement import are_hosts_equal
from horovod_dpsgd.topology import AUTO, Hierarchical, Matching
from horovod_dpsgd.training.config.recipe import ELSEWHERE, Recipe

UNSET: dict[str, Any] = {"compression": "none", "ranks_per_learner": None}  # "auto" may replace these values


def settle(recipe: Recipe, model: nn.Module, node_of: Sequence[int]) -> None:
    """Write the choice for a new run of a fixed group into its recipe, which has `matching` until then."""
    if not recipe.auto_topology or recipe.auto_keys or recipe.topology != Matching.name:
        return
    weights = sum(p.numel() for p in model.parameters() if p.requires_grad)
    choice = _choose(recipe, node_of, weights)
    recipe.auto_keys = [key for key in UNSET if key in choice]
    for key, value in choice.items():
        setattr(recipe, key, value)


def _choose(recipe: Recipe, node_of: Sequence[int], weights: int) -> dict[str, Any]:
    """Return the keys that "auto" changes. It never changes the user's own `compression` or `ranks_per_learner`."""
    if recipe.shard_model:
        unsharded = _choose(recipe.model_copy(update={"shard_model": False}), node_of, weights)
        return {} if "topology" in unsharded else unsharded  # `hierarchical` needs a whole model on each rank
    name, _ = auto_topology.choose(replace(recipe.mixing, compression="none"), node_of, weights)
    if name == Matching.name or not allows_hierarchical(recipe):
        return {}
    ranks_per_host = max(Counter(node_of).values())

    if allows_host_learners(recipe) and are_hosts_equal(node_of):
        # A number, and not "host": the learners then stay the same if the run resumes on other hosts
        choice: dict[str, Any] = {"ranks_per_learner": ranks_per_host}
        if recipe.compression == "none":
            choice["compression"] = auto_topology.HOST_COMPRESSION
        return choice

    if recipe.compression == "none":
        return {"topology": Hierarchical.name, "compression": auto_topology.COMPRESSION}
    # In random pairs every rank sends a message, so with a mild compression a host would send more than by default
    if not isinstance(recipe.compression, str) and recipe.compression / ranks_per_host < auto_topology.COMPRESSION:
        return {"topology": Hierarchical.name}
    return {}


def allows_host_learners(recipe: Recipe) -> bool:
    """Return whether "auto" may make each host one learner. SGD would lose its stability with so few learners."""
    if recipe.optimizer == "sgd" or recipe.ranks_per_learner is not None:
        return False
    return _is_valid_with(recipe, topology=Matching.name, ranks_per_learner="host")


def allows_hierarchical(recipe: Recipe) -> bool:
    """Return whether the recipe's other keys work with the compressed topology `hierarchical`."""
    return _is_valid_with(recipe, topology=Hierarchical.name, compression=auto_topology.COMPRESSION)


def _is_valid_with(recipe: Recipe, **changes: Any) -> bool:
    try:
        Recipe.model_validate(recipe.model_dump() | changes, context=ELSEWHERE)
    except ValidationError:
        return False
    return True


def fit_to_hosts(recipe: Recipe, node_of: Sequence[int]) -> None:
    """If a run resumes on smaller hosts, split the learners that "auto" has formed, so that none spans two hosts."""
    if "ranks_per_learner" in recipe.auto_keys and isinstance(recipe.ranks_per_learner, int):
        recipe.ranks_per_learner = math.gcd(recipe.ranks_per_learner, *Counter(node_of).values())


def undone(keys: Mapping[str, Any], original: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Return the keys that turn an earlier run's choice back into "auto". A value that the user has edited stays.

    Args:
        original: The keys with which that run has trained. Without them, an edit is recognized only if "auto" cannot
            have chosen its value.
    """
    chosen = keys.get("auto_keys", [])
    if not isinstance(chosen, list):  # `Recipe` refuses it
        return {}
    if not keys.get("auto_topology"):
        return {"auto_keys": []}
    if not (original and original.get("auto_topology") and original.get("auto_keys") == chosen):
        original = _likely_choice(keys, chosen)

    changes: dict[str, Any] = {"auto_topology": False, "auto_keys": []}
    if keys.get("topology", Matching.name) == original.get("topology"):
        changes["topology"] = AUTO
    for key, unset in UNSET.items():
        if key in chosen and keys.get(key) == original.get(key):
            changes[key] = unset
    return changes


def _likely_choice(keys: Mapping[str, Any], chosen: list[str]) -> dict[str, Any]:
    """Return the result of `_choose` that sets the keys `chosen`, and is closest to a stored recipe."""
    if "ranks_per_learner" in chosen:
        choice: dict[str, Any] = {"topology": Matching.name, "compression": auto_topology.HOST_COMPRESSION}
        if keys.get("ranks_per_learner") not in (1, "host"):
            choice["ranks_per_learner"] = keys.get("ranks_per_learner")
        return choice
    is_compressed = keys.get("compression", "none") != "none"
    if is_compressed and (chosen or keys.get("topology") == Hierarchical.name):
        return {"topology": Hierarchical.name, "compression": auto_topology.COMPRESSION}
    return {} if chosen else {"topology": Matching.name}


def has_other_choice(keys: Mapping[str, Any], stored: Recipe) -> bool:
    """Return whether a resumed run has replaced the choice in its recipe file, which an earlier run has written."""
    return any(keys.get(key) != getattr(stored, key) for key in ("topology", *UNSET))


def kept(keys: Mapping[str, Any], stored: Recipe) -> dict[str, Any]:
    """Return the keys that "auto" stands for in a resumed run: those that the run has. Else there are none."""
    if keys.get("topology") != AUTO:
        return {}
    choice = {key: getattr(stored, key) for key in ("topology", "auto_topology", "auto_keys")}
    for key, unset in UNSET.items():
        is_implied = key in stored.auto_keys or stored.topology == Hierarchical.name
        if is_implied and keys.get(key, unset) == unset:
            choice[key] = getattr(stored, key)
    return choice
