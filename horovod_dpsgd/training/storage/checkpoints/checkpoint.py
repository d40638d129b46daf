"""Save and load the checkpoints of a fixed group: folders with one file for each rank, since their models differ.

    checkpoints/step-00001000/learner-003.pt, ..., manifest.json

The folder counts as a checkpoint only when all files are complete and on disk, and the manifest, written last, has the
size and the SHA-256 of each (as `sha256sum` prints it). What a learner's ranks have in common is only in the file of
the first. Hosts that share no folder each have the files of their own ranks, and the same manifest.

A sharded run has a small such file for each rank. Its weights and moments are in the subfolder of `shard_files`.
"""

from __future__ import annotations

import pickle
import random
import re
import shutil
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch

from horovod_dpsgd.errors import DataError
from horovod_dpsgd.gossip.codecs.signs import without_anchors
from horovod_dpsgd.job.disks import Disks
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.system import retention
from horovod_dpsgd.system.checkpoint_files import CheckpointError, damage, peek, write_state
from horovod_dpsgd.system.files import is_half_moved, move_folder, sha256, sync
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training.migrate import files as migrate
from horovod_dpsgd.training.storage import frozen_base
from horovod_dpsgd.training.storage.checkpoints import learner_tensors, search, state_means
from horovod_dpsgd.training.storage.checkpoints.failures import Failures
from horovod_dpsgd.training.storage.checkpoints.manifest import MEAN, Manifest, file_name, folders, step_of

ShardWriter = Callable[[Path], list[Path]]


def save(
    planned: Manifest,
    state: dict[str, Any],
    disks: Disks,
    *,
    keep: int = 0,
    last_good: Path | None = None,
    write_shards: ShardWriter | None = None,
) -> None:
    """Write the `state` of all ranks as a checkpoint. Collective.

    Waits however slow the file system is. If any rank cannot write, all raise CheckpointError. Nothing of this
    checkpoint stays on that rank's disk, but other disks keep their parts. To make room, the checkpoints that it
    replaces are deleted first, except for the last good one and the newest.

    Args:
        planned: Its folder, and what its manifest says of the run. The files and the disks are added.
        disks: The ranks, and which of them see the same folder.
        keep: How many checkpoints to keep (see `retention`).
        last_good: The checkpoint that the run has last saved or loaded. Newer ones may be damaged.
        write_shards: Writes a sharded model into the checkpoint's folder, and returns this rank's files. Collective.
    """
    learners = disks.learners
    final = planned.folder
    folder = final.parent
    unfinished = _unfinished(final)
    own_file = unfinished / file_name(learners.rank)
    failures = Failures(disks)

    def older() -> list[Path]:
        # Later ones were skipped by the resume
        return [path for path in folders(folder) if step_of(path) < planned.step]

    def delete_surplus(*spared: Path | None) -> None:
        for path in retention.surplus({path: _is_temporary(path) for path in older()}, keep, planned.is_temporary):
            if path not in spared:
                _delete(path)

    def begin() -> None:
        remove_unfinished(folder)
        if last_good and last_good.exists():
            delete_surplus(last_good, *older()[:1])
        unfinished.mkdir(parents=True, exist_ok=True)

    def write_others() -> dict[str, tuple[int, str]]:
        files = [own_file, *(write_shards(unfinished) if write_shards else ())]
        return {str(path.relative_to(unfinished)): (path.stat().st_size, sha256(path)) for path in files}

    failures.attempt_by_keepers(begin)
    failures.attempt(partial(write_state, own_file, state | {"random": _random_state()}))
    written = learners.gather(failures.attempt(write_others))
    manifest = replace(planned, folder=unfinished, is_sharded=write_shards is not None, disks=_described(disks))
    _write_manifests(manifest, written, failures)
    failures.attempt_by_keepers(partial(_put_in_place, unfinished, final))
    # Only now, because an exact resume needs a step that every disk has
    failures.attempt_by_keepers(partial(delete_surplus, last_good if failures.ranks else None))
    if failures.ranks:
        if disks.is_keeper:
            shutil.rmtree(unfinished, ignore_errors=True)  # on a disk that has become read-only, the next save does it
        learners.barrier("the end of a checkpoint")  # or another rank could end the job before that
        raise failures.error()


def _write_manifests(manifest: Manifest, written: list[dict[str, tuple[int, str]]], failures: Failures) -> None:
    """Write the manifest on each disk that has not failed, and again if one fails in that. Collective."""
    unsaved = None
    while unsaved != failures.ranks:
        unsaved = failures.ranks
        saved = [of_rank for rank, of_rank in enumerate(written) if rank not in unsaved]
        files = {name: entry for of_rank in saved for name, entry in of_rank.items()}
        failures.attempt_by_keepers(replace(manifest, files=files, unsaved=tuple(unsaved)).write)


def save_mean(last: Manifest, make_mean: Callable[[], dict[str, Any]]) -> None:
    """Add the mean weights to this disk's last checkpoint if it lacks a rank. Raises CheckpointError or OSError.

    Args:
        last: Its folder, and the manifest that this gets if the disk lacks the checkpoint.
        make_mean: Returns the "model", and the fingerprints of what is "left_out" of it.
    """
    if not last.folder.exists():
        _save_only_mean(last, make_mean())
        return
    try:
        ranks = Manifest.read(last.folder).ranks_here()
    except ValueError as error:  # an error of NFS may pass, so the checkpoint must stay
        raise CheckpointError(f"{last.folder}: {error}") from error
    if len(ranks) < last.world_size:
        write_state(last.folder / MEAN, make_mean())


def _save_only_mean(last: Manifest, mean: dict[str, Any]) -> None:
    unfinished = _unfinished(last.folder)
    try:
        unfinished.mkdir(parents=True, exist_ok=True)
        write_state(unfinished / MEAN, mean)
        replace(last, folder=unfinished, files={}, unsaved=tuple(range(last.world_size))).write()
        _put_in_place(unfinished, last.folder)
    finally:
        shutil.rmtree(unfinished, ignore_errors=True)


def _unfinished(checkpoint: Path) -> Path:
    return checkpoint.with_name(f".{checkpoint.name}.partial")


def _described(disks: Disks) -> list[tuple[str, list[int]]] | None:
    if disks.is_shared:
        return None
    return [(disks.learners.hosts[keeper], disks.ranks_of(keeper)) for keeper in disks.keepers]


def remove_unfinished(folder: Path) -> None:
    """Delete what a job has left that was killed while it saved. It may fill the disk."""
    for left in (*folder.glob(".step-*.partial"), *folder.glob(".step-*.old")):
        retention.delete(left, shutil.rmtree)
    for left in filter(is_half_moved, folder.glob("step-*")):
        _delete(left)


def _delete(checkpoint: Path) -> None:
    retention.delete(checkpoint, lambda folder: shutil.rmtree(_rename_for_deletion(folder)))


def _put_in_place(unfinished: Path, final: Path) -> None:
    old = _rename_for_deletion(final) if final.exists() else None  # damaged, or AD-PSGD repeated this step
    move_folder(unfinished, final)
    sync(final.parent)
    if old is not None:
        retention.delete(old, shutil.rmtree)


def _is_temporary(folder: Path) -> bool:
    try:
        return Manifest.read(folder).is_temporary
    except ValueError:  # a damaged checkpoint is deleted in its turn
        return False


def newest(
    folder: Path, say: Callable[[str], None], learners: Learners | None = None, only_model: bool = False
) -> Manifest | None:
    """Return the newest undamaged checkpoint in `folder`, or None if there is none. Collective if given `learners`.

    Every learner checks a part of the files. Raises DataError, on all learners, if every checkpoint is damaged. If the
    hosts have shared no folder, it may lack the files of other hosts.

    Args:
        folder: A run's `checkpoints`.
        say: Gets a line for each damaged checkpoint.
        learners: The ranks that share the work.
        only_model: Whether a single process checks only the files that hold the weights.
    """
    if learners:
        found = search.find(folder, Disks.shared(learners), say)
        return found.manifest if found else None
    return search.find_alone(folder, say, Manifest.damage_of_model if only_model else Manifest.damage)


def load(manifest: Manifest, learners: Learners) -> dict[str, Any]:
    """Return this learner's state from a checkpoint of as many learners, and restore its random state. Collective.

    Raises DataError, on all learners, if `read` does on one.
    """
    state = learners.without_timeout().all_or_none(partial(read, manifest, learners.rank), "reading a checkpoint")
    _set_random_state(state.pop("random"))
    return state


def load_mean(found: search.Found, learners: Learners, on_each_host: bool = False) -> dict[str, Any]:
    """Return the mean of all states in a checkpoint, for any number of learners. Collective.

    Weights and optimizer state are averaged. Entries that are not floating-point tensors (counters, names) are learner
    0's. The random state and the anchors of pairs are left out. Raises DataError, on all learners, if `read` does on
    one.

    Args:
        on_each_host: Whether each host reads all files, so that nothing is sent between hosts. Otherwise the job's
            ranks divide the files. Either way they add their parts up in float64.
    """
    manifest = found.manifest
    readers = learners.without_timeout()
    group = readers
    ranks: Iterable[int] = range(learners.rank, manifest.world_size, learners.size)
    if found.readable:
        ranks = _ranks_to_read(found.readable, learners.rank)
    elif on_each_host:
        group = readers.on_node()
        parts = min(Counter(learners.node_of).values())  # equally many on all hosts, so that they round alike
        ranks = range(group.rank, manifest.world_size, parts) if group.rank < parts else []
    saved = (without_anchors(read(manifest, rank)) for rank in ranks)
    states = ({key: part for key, part in state.items() if key != "random"} for state in saved)
    means, counts = readers.all_or_none(partial(state_means.of_states, states), "reading a checkpoint")
    return state_means.nested(state_means.over_ranks(means, counts, group))


def _ranks_to_read(readable: list[list[int]], reader: int) -> list[int]:
    """Return a rank's share of the files, each of which is read by one of the ranks that can."""
    chosen = []
    for saved in readable[reader]:
        readers = [rank for rank, ranks in enumerate(readable) if saved in ranks]
        if readers[saved % len(readers)] == reader:
            chosen.append(saved)
    return chosen


def mean_model(manifest: Manifest, *others: Manifest) -> dict[str, torch.Tensor]:
    """Return the mean model of the checkpoint `manifest` as a state dict. Integer entries are the first rank's.

    If the hosts have shared no folder, `others` are the same checkpoint in their folders. A run's last
    checkpoint needs none. If files are missing, it warns and returns the mean of the rest.
    """
    if manifest.is_sharded:
        return _mean_of_shards(manifest)
    parts = (manifest, *others)
    part_of = _part_of_each_rank(parts)
    with_mean = _with_stored_mean(parts) if len(part_of) < manifest.world_size else None
    if with_mean:
        return _read_mean(with_mean)
    ranks = sorted(part_of)
    if len(ranks) < manifest.world_size:
        say(
            f"warning: {manifest.folder} lacks the files of {manifest.hosts_beside(ranks)}, so this is the mean of "
            f"only {len(ranks)} of {manifest.world_size} ranks. For the mean of all, copy those files into it"
        )
    states = (read(part_of[rank], rank, with_base=rank == ranks[0]) for rank in ranks)
    means, _ = state_means.of_states(state["algorithm"]["model"] for state in states)
    return state_means.nested(means)


def ranks_in_mean(*parts: Manifest) -> int:
    """Return how many ranks the `mean_model` of these parts of a checkpoint averages."""
    return parts[0].world_size if _with_stored_mean(parts) else len(_part_of_each_rank(parts))


def left_out(manifest: Manifest) -> dict[str, int]:
    """Return the fingerprints of LoRA's base, which the checkpoint lacks."""
    ranks = manifest.ranks_here()
    state = read(manifest, ranks[0], with_base=False)["algorithm"] if ranks else _stored_mean(manifest)
    return dict(state.get("left_out", {}))


def _part_of_each_rank(parts: Sequence[Manifest]) -> dict[int, Manifest]:
    return {rank: part for part in parts for rank in part.ranks_here()}


def _with_stored_mean(parts: Sequence[Manifest]) -> Manifest | None:
    """Return a part whose stored mean can stand in for missing files, or None."""
    return next((part for part in parts if (part.folder / MEAN).exists()), None)


def _stored_mean(manifest: Manifest) -> dict[str, Any]:
    path = manifest.folder / MEAN
    problem = damage(path)
    if problem:
        raise DataError(f"{path} is damaged ({problem}): remove it, and copy the other hosts' files into that folder")
    return dict(peek(path))


def _read_mean(manifest: Manifest) -> dict[str, torch.Tensor]:
    state = _stored_mean(manifest)
    base = frozen_base.saved(manifest.folder.parent.parent) if "left_out" in state else {}
    return dict(state["model"] | base)


def _mean_of_shards(manifest: Manifest) -> dict[str, torch.Tensor]:
    from horovod_dpsgd.training.storage.checkpoints import shard_files  # slow to import

    weights = shard_files.PartReader(manifest.folder, shard_files.MODEL).whole_mean()
    first = read(manifest, 0)["algorithm"]
    return {key: weights[name] for key, name in first["sharded_weights"].items()} | dict(first["model"])


def read(manifest: Manifest, rank: int, with_base: bool = True) -> dict[str, Any]:
    """Return a rank's whole state in a checkpoint, without running code from the file.

    Raises DataError if the file holds more than tensors, numbers and text.

    Args:
        manifest: The checkpoint, as `newest` returns it.
        rank: The rank that has saved the state.
        with_base: Whether to add LoRA's frozen base to the model, if the run has saved it.
    """
    state = _read_file(manifest.folder / file_name(rank))
    state = learner_tensors.restore(state, lambda first: _read_file(manifest.folder / file_name(first), mmap=True))
    if with_base and "left_out" in state.get("algorithm", {}):
        state["algorithm"]["model"] |= frozen_base.saved(manifest.folder.parent.parent)
    return state


def _read_file(path: Path, mmap: bool = False) -> dict[str, Any]:
    try:
        with migrate.arrays_allowed():
            return dict(torch.load(path, map_location="cpu", weights_only=True, mmap=mmap))
    except pickle.UnpicklingError as error:
        match = re.search(r"GLOBAL (\S+)", str(error))
        what = f"it asks for {match[1]}" if match else "it is damaged"
        raise DataError(f"{path} is not loaded: {what}, but only tensors, numbers and text are allowed") from error


def _rename_for_deletion(checkpoint: Path) -> Path:
    """Rename a checkpoint before it is deleted, so that a half-deleted one is never found under its name."""
    return move_folder(checkpoint, checkpoint.with_name(f".{checkpoint.name}.old"))


def _random_state() -> dict[str, Any]:
    cuda = torch.cuda.get_rng_state() if torch.cuda.is_initialized() else None
    name, words, *rest = np.random.get_state()
    numbers = (name, np.asarray(words).tolist(), *rest)  # a list, as weights_only=True reads no arrays
    return {"python": random.getstate(), "numpy": numbers, "torch": torch.get_rng_state(), "cuda": cuda}


def _set_random_state(state: dict[str, Any]) -> None:
    random.setstate(state["python"])
    np.random.set_state(state["numpy"])
    torch.set_rng_state(state["torch"])
    if state["cuda"] is not None:
        torch.cuda.set_rng_state(state["cuda"])
