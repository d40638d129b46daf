"""Settle `topology: auto` when a run starts. A resume on the same hosts keeps that choice.

A stored recipe has the chosen values, and beside them the user's request: `auto_topology`, and in `auto_keys` the other
keys that were left to the run. `auto_choice` is a copy of the chosen values, so a value that differs from it is the
user's edit. `auto_hosts` holds the state:

    open     []                  The choice is not complete. Its values may be missing or provisional.
    chosen   ["HOST:RANKS", ..]  It holds for these hosts. If it is null, it holds for any.

These are all transitions, in the order in which a job passes them. Without `auto_topology` there are none.

    when, and by whom               function               from    to      what changes
    reading (`recipe_file`, `command_recipe`)
      a new run, an elastic resume  undone                 any     open    unedited values become "auto" again
      a new run without compression unpin_compression      open    open    "none" enters `auto_choice`
      a resume                      kept                   any     same    "auto" stands for the stored values
      ... that sets a compression   pin_compression        any     same    the compression leaves `auto_keys`
      ... that names `matching`     withdraw_doubling      open    open    a provisional `doubling` is dropped
    starting (`start`)
      always                        fit_to_hosts           any     same    learners shrink to fit into the hosts
      on other hosts                reopen_on_other_hosts  chosen  open    learners may grow
    once there is a model (`FixedCoordinator`)
      always                        settle                 open    open    all values, see below
      unless `depends_on_link`      conclude               open    chosen
    in the first step (`link_choice`)
      if `depends_on_link`          take_compression       open    open    the compression, and with it `doubling`
                                    conclude               open    chosen

A resume that names a topology neither reopens nor settles. An elastic job stays open, and its optimizer chooses.

`settle` stores the choice of `auto_topology.choose`. Its compression is provisional, and pairs of single ranks begin
without any, since a fast link carries their whole weights. Asynchronous pairs follow their links by themselves.
"""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from pydantic import ValidationError
from torch import nn

from horovod_dpsgd.algorithms import ALGORITHMS
from horovod_dpsgd.algorithms.traffic import auto_topology
from horovod_dpsgd.job import subgroups
from horovod_dpsgd.job.placement import Placement
from horovod_dpsgd.mixing import Compression
from horovod_dpsgd.system.processes import is_elastic
from horovod_dpsgd.topology import AUTO, Doubling, Hierarchical, Matching
from horovod_dpsgd.training.config.recipe import ELSEWHERE, Recipe

UNSET: dict[str, Any] = {"compression": "none", "ranks_per_learner": None}  # "auto" may replace these values
RECORD = ("auto_topology", "auto_keys", "auto_choice", "auto_hosts")


# Choosing


def settle(recipe: Recipe, model: nn.Module, node_of: Sequence[int]) -> None:
    """Write the choice for a fixed group into its recipe, unless the run has chosen for these hosts already.

    A resumed run that has chosen host learners or `hierarchical` keeps them, so that each rank continues its own state.
    """
    if not _is_open(recipe):
        return
    if _has_chosen_pairs(recipe) and "ranks_per_learner" not in recipe.auto_keys:
        _choose_anew(recipe, node_of, sum(p.numel() for p in model.parameters() if p.requires_grad))
    _choose_pairs(recipe, node_of)


def depends_on_link(recipe: Recipe, hosts: Placement) -> bool:
    """Return whether the compression that `settle` has left is provisional."""
    return _is_open(recipe) and follows_link(recipe, hosts)


def follows_link(recipe: Recipe, hosts: Placement) -> bool:
    """Return whether the run fits its compression to the link between these hosts, which takes collective calls."""
    is_left = recipe.auto_topology and "compression" in recipe.auto_keys
    return is_left and hosts.nodes > 1 and not (ALGORITHMS[recipe.algo].asynchronous or is_elastic())


def left_to_optimizer(recipe: Recipe) -> dict[str, Any]:
    """Return the topology for the optimizer of an elastic job, and a compression of None if that is open."""
    if not recipe.auto_topology:
        return {"topology": recipe.topology}
    return {"topology": AUTO} if _has_named_compression(recipe) else {"topology": AUTO, "compression": None}


def take_from_optimizer(recipe: Recipe, topology: str, compression: Compression) -> None:
    """Store what the optimizer of an elastic job has made of `left_to_optimizer`."""
    if topology != recipe.topology:
        _store(recipe, topology=topology)
    if compression != recipe.compression:
        _store(recipe, compression=compression)


def take_compression(recipe: Recipe, compression: Compression, node_of: Sequence[int]) -> None:
    """Replace the provisional compression."""
    _store(recipe, compression=compression)
    _choose_pairs(recipe, node_of)


def conclude(recipe: Recipe, hosts: Placement) -> None:
    """Note that the choice is complete, and holds for these hosts. One that holds for any stays so."""
    if recipe.auto_topology and recipe.auto_hosts is not None:
        recipe.auto_hosts = _describe(hosts)


def _is_open(recipe: Recipe) -> bool:
    return recipe.auto_topology and recipe.auto_hosts == [] and not recipe.is_topology_named


def _describe(hosts: Placement) -> list[str]:
    ranks_by_host = Counter(zip(hosts.node_of, hosts.hosts, strict=True))
    return sorted(f"{name}:{ranks}" for (_, name), ranks in ranks_by_host.items())


def _store(recipe: Recipe, **choice: Any) -> None:
    for key, value in choice.items():
        setattr(recipe, key, value)
    recipe.auto_choice = recipe.auto_choice | choice
    recipe.auto_keys = [key for key in UNSET if key in choice or key in recipe.auto_keys]


def _chosen_ranks(recipe: Recipe) -> int | None:
    """Return the ranks of a learner if "auto" has grouped them."""
    if "ranks_per_learner" in recipe.auto_keys and isinstance(recipe.ranks_per_learner, int):
        return recipe.ranks_per_learner
    return None


def _has_named_compression(recipe: Recipe) -> bool:
    is_default = "compression" in recipe.auto_choice or "compression" not in recipe.model_fields_set
    return recipe.compression != "none" or not is_default


def _has_chosen_pairs(recipe: Recipe) -> bool:
    """Return whether learners have single partners, and the user has not asked for these."""
    return recipe.topology == Matching.name or recipe.topology == recipe.auto_choice.get("topology") == Doubling.name


def _ranks_of_learner(recipe: Recipe, node_of: Sequence[int]) -> int | None:
    return len(subgroups.members(node_of, recipe.ranks_per_learner)[0]) if recipe.ranks_per_learner else None


def _choose_pairs(recipe: Recipe, node_of: Sequence[int]) -> None:
    if _chosen_ranks(recipe) or (recipe.auto_keys and _has_chosen_pairs(recipe)):
        learners = len(node_of) // (_ranks_of_learner(recipe, node_of) or 1)
        _store(recipe, topology=auto_topology.pairs(learners, recipe.mixing.compression))


def _choose_anew(recipe: Recipe, node_of: Sequence[int], weights: int) -> None:
    """Choose as a new run would. But pairs that have been compressing go on with it, and keep their codec's state."""
    earlier = recipe.compression
    if "compression" in recipe.auto_keys:
        unpin_compression(recipe)
    choice = {"topology": Matching.name} | _choose(recipe, node_of, weights)
    if choice.get("compression") == "none":
        choice["compression"] = earlier
    _store(recipe, **choice)


def _choose(recipe: Recipe, node_of: Sequence[int], weights: int) -> dict[str, Any]:
    """Return the keys that "auto" changes. It never changes the user's own `compression` or `ranks_per_learner`."""
    if "topology" not in ALGORITHMS[recipe.algo].takes or not node_of:
        return {}
    compression = recipe.mixing.compression if _has_named_compression(recipe) else None
    named = auto_topology.Named(None, compression, _ranks_of_learner(recipe, node_of))
    is_sgd = recipe.optimizer == "sgd" and not recipe.shard_model  # the shards of a host are one learner anyway
    job = auto_topology.Job(node_of, weights, is_sgd, is_backward_collective=True)
    chosen = auto_topology.choose(named, job, lambda traffic: _is_valid_with(recipe, **traffic._asdict()))

    choice: dict[str, Any] = {"topology": chosen.topology}
    if chosen.ranks_per_learner > 1 and not named.ranks_per_learner:
        # A number, and not "host": the learners then stay the same if the run resumes on other hosts
        choice["ranks_per_learner"] = chosen.ranks_per_learner
    if chosen.compression != "none" and not named.compression:
        choice["compression"] = _provisional(recipe, chosen)
    return choice


def _provisional(recipe: Recipe, chosen: auto_topology.Traffic) -> Compression:
    if ALGORITHMS[recipe.algo].asynchronous:
        return "auto"
    is_pair_of_ranks = chosen.ranks_per_learner == 1 and chosen.topology != Hierarchical.name
    return "none" if is_pair_of_ranks else chosen.compression


def _is_valid_with(recipe: Recipe, **changes: Any) -> bool:
    try:
        Recipe.model_validate(recipe.model_dump() | changes, context=ELSEWHERE)
    except ValidationError:
        return False
    return True


# Resuming on other hosts


def fit_to_hosts(recipe: Recipe, node_of: Sequence[int]) -> None:
    """If a run resumes on smaller hosts, split the learners that "auto" has formed, so that none spans two hosts."""
    ranks = _chosen_ranks(recipe)
    if ranks:
        _store(recipe, ranks_per_learner=math.gcd(ranks, *Counter(node_of).values()))


def reopen_on_other_hosts(recipe: Recipe, hosts: Placement, keeps_learners: bool) -> None:
    """Let a resumed run choose again, unless it has the hosts for which it has chosen.

    Hosts of the same sizes with other names may have another link. That matters only to a run that has measured it.

    Args:
        keeps_learners: Whether each rank resumes from its own state. If not, the learners may also grow.
    """
    if recipe.is_topology_named or not recipe.auto_topology:
        return
    if recipe.auto_hosts == _describe(hosts) or (recipe.auto_hosts is None and keeps_learners):
        return
    has_measured = "compression" in recipe.auto_keys
    if not has_measured and _sizes(recipe.auto_hosts or []) == _sizes(_describe(hosts)):
        return
    recipe.auto_hosts = []
    if _chosen_ranks(recipe) and not keeps_learners and hosts.nodes > 1:
        _store(recipe, ranks_per_learner=math.gcd(*Counter(hosts.node_of).values()))


def _sizes(described: list[str]) -> list[str]:
    return sorted(host.rpartition(":")[2] for host in described)


# Reading a stored recipe


def undone(keys: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys that turn an earlier run's choice back into "auto". A value that the user has edited stays."""
    choice = keys.get("auto_choice", {})
    if not isinstance(choice, dict) or not isinstance(keys.get("auto_keys", []), list):  # `Recipe` refuses them
        return {}
    changes = {key: Recipe.model_fields[key].get_default() for key in RECORD}
    if not keys.get("auto_topology"):
        return changes
    if keys.get("topology", Matching.name) == choice.get("topology", Matching.name):
        changes["topology"] = AUTO
    for key, unset in UNSET.items():
        if key in choice and keys.get(key) == choice[key]:
            changes[key] = unset
    return changes


def names_compression(keys: Mapping[str, Any]) -> bool:
    """Return whether a recipe file has a compression that no run has chosen."""
    choice = keys.get("auto_choice")
    chosen = choice.get("compression") if isinstance(choice, dict) else None
    return "compression" in keys and keys["compression"] != chosen


def has_other_choice(keys: Mapping[str, Any], stored: Recipe) -> bool:
    """Return whether a resumed run has replaced the choice in its recipe file, which an earlier run has written."""
    return any(keys.get(key) != getattr(stored, key) for key in ("topology", *UNSET))


def kept(keys: Mapping[str, Any], stored: Recipe) -> dict[str, Any]:
    """Return the keys that "auto" stands for in a resumed run: those that the run has. Else there are none."""
    record = {key: getattr(stored, key) for key in RECORD}
    if keys.get("topology") != AUTO:
        return record if keys.get("auto_topology") else {}
    choice = record | {"topology": stored.topology}
    for key, unset in UNSET.items():
        is_implied = key in stored.auto_keys or stored.topology == Hierarchical.name
        if is_implied and keys.get(key, unset) == unset:
            choice[key] = getattr(stored, key)
    return choice


def withdraw_doubling(recipe: Recipe) -> None:
    """Return to `matching` if a job has stored `doubling`, but has ended before its choice was complete."""
    if _is_open(recipe) and recipe.auto_choice.get("topology") == Doubling.name:
        _store(recipe, topology=Matching.name)


def pin_compression(recipe: Recipe) -> None:
    """Make the compression of a resumed run the user's own, which also holds on other hosts."""
    recipe.auto_keys = [key for key in recipe.auto_keys if key != "compression"]
    recipe.auto_choice = {key: value for key, value in recipe.auto_choice.items() if key != "compression"}


def unpin_compression(recipe: Recipe) -> None:
    """Leave the compression to `settle`, on these hosts or on later ones. Until then there is none."""
    recipe.compression = "none"
    recipe.auto_keys = [key for key in recipe.auto_keys if key != "compression"]
    recipe.auto_choice = recipe.auto_choice | {"compression": "none"}
