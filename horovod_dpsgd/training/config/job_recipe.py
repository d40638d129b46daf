"""Agree on one recipe among the learners of an elastic job, each of which has its own command line."""

import logging
from collections.abc import Iterable, Iterator
from functools import cache
from pathlib import Path
from typing import Any

from horovod_dpsgd.job.elastic.learners import Leader
from horovod_dpsgd.job.elastic.membership import Membership
from horovod_dpsgd.training.config import recipe_yaml
from horovod_dpsgd.training.config.recipe import FREE, TEXT_KEYS, Recipe, shaping
from horovod_dpsgd.training.migrate import job_folder
from horovod_dpsgd.training.migrate.recipes import KEPT_KEYS, KEPT_OPTIONS, with_kept_options, without_kept_options

log = logging.getLogger(__name__)

# These keys may change when a run is resumed. But they decide when learners meet, so a job must agree on them
MEETING_KEYS = ("epochs", "min_steps", "max_steps", "eval_every", "checkpoint_every", "checkpoint_at_end")
ADOPTED = (*MEETING_KEYS, *KEPT_KEYS)  # a host without the run's recipe cannot know the others
# Between the hosts' command lines. For any other key, joining fails
MAY_DIFFER = (FREE | {*ADOPTED, "device", "amp", "compile", "init_from"}) - {"seed_task"}
SETTLED_LATER = {"batch_size", "min_rank_batch", "freeze_batch_norm", "seed_task"}  # a learner that trains has others


def share(leader: Leader, recipe: Recipe | None) -> str:
    """Offer a recipe to later learners, or wait for another's. Returns "" if none has any. Collective."""
    text = recipe.text() if recipe else ""
    return leader.call(lambda membership: membership.share_config(text))


def adopt(leader: Leader, recipe: Recipe) -> Recipe:
    """Return the recipe with the `ADOPTED` keys of the learners that came earlier, and share it. Collective.

    It also gets their `KEPT_OPTIONS`, unless it sets these itself.
    """
    own = _keys(recipe.text())
    job = next(_alike(own, leader.call(_wait_for_offers)), own)
    agreed = own | {key: job[key] for key in ADOPTED}
    agreed = _with_needs(agreed, [own, job])  # if this host's run needs another value, joining fails and names the key
    if "chat" in recipe.task:  # the host whose run has other masks may come last
        share(leader, recipe.model_copy(update=_changes(own, agreed)))
        offers = leader.call(lambda membership: membership.configs_of_job())
        agreed = _with_needs(agreed, _alike(own, offers))

    changes = _changes(own, agreed)
    if changes and leader.ranks.is_leader:
        described = ", ".join(f"{key} {value} instead of {own[key]}" for key, value in changes.items())
        log.warning("learner %d uses the job's %s. To change a job, stop it and resume it", leader.place, described)
    recipe = recipe.model_copy(update=changes)
    share(leader, recipe)
    return recipe


def default_folder(job: str, recipe: Recipe, adopted: Recipe | None = None) -> Path:
    """Return the run folder of a job without --output. All learners choose the same one, at any time.

    Args:
        recipe: That of this learner's command line.
        adopted: What `adopt` has made of it.
    """
    if adopted:
        changes = _changes(dict(recipe), dict(adopted))
        recipe = recipe.model_copy(update={key: changes[key] for key in ADOPTED if key in changes})
    named = recipe.model_fields_set - ({"topology"} if recipe.has_default_topology else set())
    return job_folder.find(job, recipe.model_dump(mode="json"), named)


@cache
def are_of_one_job(offered: str, own: str) -> bool:
    """Return whether a recipe that another learner has shared is this one's, and from the same release."""
    free = (MAY_DIFFER | SETTLED_LATER) - {"format"}
    return bool(offered) and shaping(_keys(offered), free) == shaping(_keys(own), free)


def _with_needs(keys: dict[str, Any], hosts: Iterable[dict[str, Any]]) -> dict[str, Any]:
    """Return a recipe with what the runs of these hosts need: their `KEPT_OPTIONS`, and a task that is not seeded."""
    for host in hosts:
        keys = with_kept_options(keys, host)
        keys = keys | {"seed_task": keys["seed_task"] and host["seed_task"]}
    return keys


def _changes(own: dict[str, Any], agreed: dict[str, Any]) -> dict[str, Any]:
    return {key: agreed[key] for key in (*ADOPTED, *KEPT_OPTIONS) if agreed[key] != own[key]}


def _alike(own: dict[str, Any], offers: list[str]) -> Iterator[dict[str, Any]]:
    """Yield the keys of those offered recipes with which this learner can form a job."""

    def decisive(keys: dict[str, Any]) -> dict[str, Any]:
        return shaping(without_kept_options(keys), MAY_DIFFER | SETTLED_LATER)

    return (keys for keys in map(_keys, offers) if decisive(keys) == decisive(own))


def _wait_for_offers(membership: Membership) -> list[str]:
    """Return the recipes that others have shared. Of learners that start together, the oldest shares first."""
    network = membership.network

    def offers() -> list[str]:
        return [peer.status.config for peer in network.peers.values() if peer.status.config]

    def is_next() -> bool:
        undecided = [peer.status for peer in network.peers.values() if peer.status.config is None]
        return all(other.is_unlinked or other.born >= network.status.born for other in undecided)

    with network.changed:
        network.wait_for(lambda: offers() or is_next(), lambda: "an older learner has not read its recipe")
        return offers()


def _keys(text: str) -> dict[str, Any]:
    return dict(recipe_yaml.parse(text, "the job's recipe", TEXT_KEYS)[0])
