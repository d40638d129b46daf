"""Warn before the first step if the disk cannot hold the checkpoints of a fixed group."""

import shutil
import socket
from pathlib import Path

from horovod_dpsgd.training.config.from_recipe import members
from horovod_dpsgd.training.run_state import RunState
from horovod_dpsgd.training.startup.memory import count_anchors, count_moments
from horovod_dpsgd.training.startup.task_checks import warn_once
from horovod_dpsgd.training.storage import best_model, frozen_base
from horovod_dpsgd.training.storage.export import model_folder


def check(state: RunState) -> None:
    """Call it on one rank of each disk. It counts only weights, moments and anchors, and does not see quotas."""
    recipe = state.recipe
    count = _most_checkpoints(state)
    if not count:
        return
    base = set(model_folder.base_weights(state.folder, state.model))
    sizes = {name: p.numel() * p.itemsize for name, p in state.model.named_parameters()}
    base_bytes = sum(size for name, size in sizes.items() if name in base)
    model_bytes = sum(sizes.values()) - base_bytes
    trained_bytes = sum(sizes[name] for name, p in state.model.named_parameters() if p.requires_grad)

    learners = len(members(recipe, state.learners.node_of))
    copies = count_moments(recipe) + count_anchors(recipe, learners) / 2
    each = _stored_models(state) * (model_bytes + copies * trained_bytes)
    best_models = 2 if recipe.eval_every else 1  # a better one is written beside the last
    final_means = int(not state.disks.is_shared)
    needed = count * each + (best_models + final_means) * model_bytes + recipe.save_frozen * base_bytes
    disk = shutil.disk_usage(state.folder)
    room = disk.free + _stored_bytes(state.folder)
    if disk.total and needed > room:  # a mounted bucket may report no size
        warn_once(
            f"the disk of {state.folder} on {socket.gethostname()} has room for {room / 1e9:.3g} GB, but the run may "
            f"need {needed / 1e9:.3g} GB: up to {count} checkpoint(s) of {each / 1e9:.3g} GB, and its best model. "
            "Free some space, or lower --keep"
        )


def _most_checkpoints(state: RunState) -> int:
    """Return how many checkpoints may exist at a time. The last one stays until the next is complete."""
    recipe = state.recipe
    requested = int(recipe.checkpoint_at_end)
    if recipe.checkpoint_every:
        requested += (state.total_steps - requested) // recipe.checkpoint_every
    kept = min(requested, recipe.keep or requested)
    if recipe.checkpoint_minutes == "auto":
        return min(kept + 2, requested + 1)
    if recipe.checkpoint_minutes:
        return max(2, recipe.keep or requested)
    return max(kept, min(requested, 2))


def _stored_models(state: RunState) -> int:
    if state.recipe.shard_model and state.recipe.algo == "ssgd":
        return 1
    on_disk = set(state.disks.own_ranks)
    return sum(not on_disk.isdisjoint(ranks) for ranks in members(state.recipe, state.learners.node_of))


def _stored_bytes(run: Path) -> int:
    paths = [run / best_model.FILE, run / frozen_base.FILE, *run.glob("checkpoints/step-*/**/*")]
    return sum(path.stat().st_size for path in paths if path.is_file())
