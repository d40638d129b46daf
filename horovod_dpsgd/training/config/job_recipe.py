"""Agree on one recipe among the learners of an elastic job, each of which has its own command line."""

import logging
import zlib
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

from horovod_dpsgd.job.elastic.learners import Leader
from horovod_dpsgd.job.elastic.membership import Membership
from horovod_dpsgd.training.config import recipe_yaml
from horovod_dpsgd.training.config.recipe import FREE, TEXT_KEYS, Recipe, shaping
from horovod_dpsgd.training.config.recipe_file import CHANGED_DEFAULTS

log = logging.getLogger(__name__)

# These keys may change when a run is resumed. But they decide when learners meet, so a job must agree on them
MEETING_KEYS = ("epochs", "min_steps", "max_steps", "eval_every", "checkpoint_every", "checkpoint_at_end")
ADOPTED = (*MEETING_KEYS, "chat_version", *CHANGED_DEFAULTS)  # a host without the run's recipe cannot know the others
# Between the hosts' command lines. For any other key, joining fails
MAY_DIFFER = (FREE | {*ADOPTED, "device", "amp", "compile", "init_from"}) - {"legacy"}
SETTLED_LATER = {
    "batch_size",
    "min_rank_batch",
    "freeze_batch_norm",
    "legacy",
}  # so a learner that trains has other values
BEGUN_WITHOUT_RUN = (
    "the job has begun without this host's run, whose masks and split may not fit it. To continue that run, start "
    "this host first, or pass --set chat_version=%d on all hosts"
)


def share(leader: Leader, recipe: Recipe | None) -> str:
    """Offer a recipe to later learners, or wait for another's. Returns "" if none has any. Collective."""
    text = recipe.text() if recipe else ""
    return leader.call(lambda membership: membership.share_config(text))


def adopt(leader: Leader, recipe: Recipe) -> Recipe:
    """Return the recipe with the `ADOPTED` keys of the learners that came earlier, and share it. Collective."""
    own = _keys(recipe.text())
    job = next(_alike(own, leader.call(_wait_for_offers)), own)
    job = job | _oldest([job, own])  # others must still see what an old run needs
    if "chat" in recipe.task:
        job |= _oldest_of_job(leader, recipe, job)
    changes = {key: job[key] for key in ADOPTED if job[key] != own[key]}
    if changes and leader.ranks.is_leader:
        described = ", ".join(f"{key} {value} instead of {own[key]}" for key, value in changes.items())
        log.warning("learner %d uses the job's %s. To change a job, stop it and resume it", leader.place, described)
        if job["chat_version"] > own["chat_version"]:
            log.warning(BEGUN_WITHOUT_RUN, own["chat_version"])
    recipe = recipe.model_copy(update=changes)
    share(leader, recipe)
    return recipe


def default_folder(job: str, recipe: Recipe) -> Path:
    """Return the run folder of a job without --output. All learners choose the same one, at any time.

    The name is that of format 20, so that a job finds its run after an upgrade. Later keys must be left out of it,
    and the others have that format's defaults.
    """
    later_keys = {"chat_version", "damp_gradients", "scale_clipping", "allow_divergence", "min_steps"}
    keys: dict[str, Any] = recipe.model_dump(mode="json", exclude=later_keys) | {"format": 20, "auto_choice": {}}
    keys["legacy"] = [name for name in recipe.legacy if name not in ("leaky_splits", "mirrored_images")]
    keys["rescale_updates"] &= "rescale_updates" in recipe.model_fields_set
    keys["auto_topology"] &= not recipe.has_default_topology
    checksum = zlib.crc32((job + recipe_yaml.dump(keys)).encode())
    return Path("runs", f"{recipe.task}-{recipe.algo}-{checksum:x}")


@cache
def are_of_one_job(offered: str, own: str) -> bool:
    """Return whether a recipe that another learner has shared is this one's, and from the same release."""
    free = (MAY_DIFFER | SETTLED_LATER) - {"format"}
    return bool(offered) and shaping(_keys(offered), free) == shaping(_keys(own), free)


def _oldest(recipes: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the keys by which a run of an earlier release, if any of these recipes is of one, reads its data."""
    return {
        "chat_version": min(keys["chat_version"] for keys in recipes),
        "legacy": max((keys["legacy"] for keys in recipes), key=len),
    }


def _oldest_of_job(leader: Leader, recipe: Recipe, job: dict[str, Any]) -> dict[str, Any]:
    """Ask all hosts that the job begins with, since the one that has a run of an earlier release may come last."""
    share(leader, recipe.model_copy(update={key: job[key] for key in ADOPTED}))
    offers = leader.call(lambda membership: membership.configs_of_job())
    return _oldest(list(_alike(_keys(recipe.text()), offers)) or [job])


def _alike(own: dict[str, Any], offers: list[str]) -> Iterator[dict[str, Any]]:
    """Yield the keys of those offered recipes with which this learner can form a job."""
    free = MAY_DIFFER | SETTLED_LATER
    return (keys for keys in map(_keys, offers) if shaping(keys, free) == shaping(own, free))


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
