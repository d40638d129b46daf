"""Save and load the checkpoints of a fixed group: folders with one file for each rank, since their models differ.

    checkpoints/step-00001000/learner-003.pt, ..., manifest.json

The folder counts as a checkpoint only when all files are complete and on disk, and the manifest, written last, has the
size and the SHA-256 of each (as `sha256sum` prints it). All ranks must see the same folder.

A sharded run has a small such file for each rank. Its weights and moments are in the subfolder of `shard_files`.
"""

from __future__ import annotations

import json
import pickle
import random
import re
import shutil
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, TypeVar

import numpy as np
import torch

from horovod_dpsgd.errors import DataError
from horovod_dpsgd.formats import FORMAT
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.system import retention
from horovod_dpsgd.system.checkpoint_files import CheckpointError, write_state
from horovod_dpsgd.system.files import is_half_moved, move_folder, sha256, sync, write_whole
from horovod_dpsgd.training.storage import frozen_base, upgrade

MANIFEST = "manifest.json"
NAME = re.compile(r"step-\d{8,}")
SHARD_FILE = re.compile(r"shards/\w+/(\.metadata|\w+\.distcp)")

Result = TypeVar("Result")
Keys = tuple[Any, ...]  # the path to a value in nested dictionaries
ShardWriter = Callable[[Path], list[Path]]


@dataclass(frozen=True)
class Manifest:
    """The manifest of a checkpoint.

    Attributes:
        learners: The number of ranks that have saved it.
        files: Size in bytes and SHA-256 by file name.
        data: The data set's fingerprint.
        members: The ranks of each learner, or None if that was not recorded.
        is_sharded: Whether the ranks of a learner have sharded its model.
    """

    folder: Path
    step: int
    learners: int
    files: dict[str, tuple[int, str]]
    data: dict[str, Any]
    is_temporary: bool = False
    members: list[list[int]] | None = None
    is_sharded: bool = False

    @classmethod
    def read(cls, folder: Path) -> Manifest:
        """Read a checkpoint's manifest. Raises ValueError if it is missing or damaged, and DataError if too new."""
        try:
            keys = upgrade.manifest(json.loads((folder / MANIFEST).read_text()), folder)
            files = {str(name): (int(size), str(digest)) for name, (size, digest) in keys["files"].items()}
            step = int(keys["step"])
            learners = int(keys["learners"])
            data = dict(keys["data"])
            manifest = cls(folder, step, learners, files, data, keys["temporary"], keys["members"], keys["sharded"])
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
            raise ValueError(f"{MANIFEST} cannot be read ({type(error).__name__}: {error})") from error
        own_files = {name for name in files if not SHARD_FILE.fullmatch(name)}
        if own_files != {file_name(rank) for rank in range(manifest.learners)}:
            raise ValueError(f"{MANIFEST} does not name the files of {manifest.learners} ranks")
        return manifest

    def fits(self, members: list[list[int]]) -> bool:
        """Return whether each rank of a job can resume from its own state. `members` are the ranks of each learner."""
        if self.learners != sum(map(len, members)):
            return False
        if self.members is None:
            return True
        if self.is_sharded:
            return self.members == members
        # The ranks of a learner must have the same model. So learners may be split, but not mixed
        earlier_group: dict[int, frozenset[int]] = {}
        for ranks in self.members:
            earlier_group.update(dict.fromkeys(ranks, frozenset(ranks)))
        return all(earlier_group[ranks[0]].issuperset(ranks) for ranks in members)

    def of_model(self) -> Manifest:
        """Return the manifest of only those files that `mean_model` reads."""
        if not self.is_sharded:
            return self
        names = [name for name in self.files if name == file_name(0) or name.startswith("shards/model/")]
        return replace(self, files={name: self.files[name] for name in names})

    def damage(self, share: int = 0, shares: int = 1) -> str | None:
        """Return what is wrong with the files, or None. Checks every `shares`-th file from `share` on.

        Raises DataError if one cannot be read. That does not show that it is damaged: errors of NFS and Lustre pass.
        """
        for name in sorted(self.files)[share::shares]:
            path = self.folder / name
            size, digest = self.files[name]
            try:
                if path.stat().st_size != size:
                    return f"{name} has {path.stat().st_size} bytes and not {size}"
                if sha256(path) != digest:
                    return f"{name} has changed since it was written (wrong SHA-256)"
            except (FileNotFoundError, IsADirectoryError) as error:
                return f"{name}: {error.strerror}"
            except OSError as error:
                raise DataError(f"{path} cannot be read. Check the disk, and try again: {error.strerror}") from None
        return None


def save(
    folder: Path,
    step: int,
    state: dict[str, Any],
    learners: Learners,
    keep: int = 0,
    data: dict[str, float] | None = None,
    is_temporary: bool = False,
    members: list[list[int]] | None = None,
    write_shards: ShardWriter | None = None,
    last_good: Path | None = None,
) -> Path:
    """Write all learners' `state` as the checkpoint of `step`. Collective.

    Waits however slow the file system is. If any rank cannot write, all raise CheckpointError, and nothing of this
    checkpoint stays. To make room, those that it replaces are deleted first, except for the last good one.

    Args:
        keep: How many checkpoints to keep (see `retention`).
        is_temporary: Whether this one is temporary (see `retention`).
        data: The fingerprint of the data set.
        members: The ranks of each learner.
        write_shards: Writes a sharded model into the checkpoint's folder, and returns this rank's files. Collective.
        last_good: The checkpoint that the run has last saved or loaded. Newer ones may be damaged.
    """
    learners = learners.without_timeout()
    final = folder_of(folder, step)
    unfinished = folder / f".{final.name}.partial"
    own_file = unfinished / file_name(learners.rank)

    def delete_surplus(spared: Path | None = None) -> None:
        # Later ones do not count: they were damaged when this run was resumed.
        older = {path: _is_temporary(path) for path in folders(folder) if step_of(path) < step}
        for path in retention.surplus(older, keep, is_temporary):
            if path != spared:
                shutil.rmtree(_rename_for_deletion(path))

    def begin() -> None:
        if learners.rank == 0:
            remove_unfinished(folder)
            if last_good and last_good.exists():
                delete_surplus(spared=last_good)
            unfinished.mkdir(parents=True)

    def write_others() -> dict[str, tuple[int, str]]:
        files = [own_file, *(write_shards(unfinished) if write_shards else ())]
        return {str(path.relative_to(unfinished)): (path.stat().st_size, sha256(path)) for path in files}

    def finish(written: list[dict[str, tuple[int, str]]]) -> None:
        if learners.rank == 0:
            about = {"format": FORMAT, "step": step, "learners": learners.size, "temporary": is_temporary}
            layout = {"data": data or {}, "members": members, "sharded": write_shards is not None}
            files = {name: entry for of_rank in written for name, entry in of_rank.items()}
            write_whole(unfinished / MANIFEST, json.dumps({**about, **layout, "files": files}, indent=1) + "\n")
            _put_in_place(unfinished, final)
            delete_surplus()

    try:
        on_all_or_none(begin, learners)
        on_all_or_none(partial(write_state, own_file, state | {"random": _random_state()}), learners)
        written = learners.gather(on_all_or_none(write_others, learners))
        on_all_or_none(partial(finish, written), learners)
    except CheckpointError:
        if learners.rank == 0:
            shutil.rmtree(unfinished, ignore_errors=True)  # on a disk that has become read-only, the next save does it
        learners.barrier("the end of a checkpoint")  # or another rank could end the job before that
        raise
    return final


def on_all_or_none(write: Callable[[], Result], learners: Learners) -> Result:
    """Return `write()`. If the disk fails on any rank, raise CheckpointError on all. Collective."""
    problem = ""
    try:
        result = write()
    except CheckpointError as error:
        problem = str(error)
    except OSError as error:
        problem = f"cannot write a checkpoint: {error}"
    for each in filter(None, learners.gather(problem)):
        raise CheckpointError(each)
    return result


def remove_unfinished(folder: Path) -> None:
    """Delete what a job has left that was killed while it saved. It may fill the disk."""
    for left in (*folder.glob(".step-*.partial"), *folder.glob(".step-*.old")):
        shutil.rmtree(left)
    for left in filter(is_half_moved, folder.glob("step-*")):
        shutil.rmtree(_rename_for_deletion(left))


def _put_in_place(unfinished: Path, final: Path) -> None:
    old = _rename_for_deletion(final) if final.exists() else None  # damaged, or AD-PSGD repeated this step
    move_folder(unfinished, final)
    sync(final.parent)
    if old is not None:
        shutil.rmtree(old)


def _is_temporary(folder: Path) -> bool:
    try:
        return Manifest.read(folder).is_temporary
    except ValueError:  # a damaged checkpoint is deleted in its turn
        return False


def newest(
    folder: Path, say: Callable[[str], None], learners: Learners | None = None, only_model: bool = False
) -> Manifest | None:
    """Return the newest undamaged checkpoint in `folder`, or None if there is none. Collective if given `learners`.

    Every learner checks a part of the files. Raises DataError, on all learners, if every checkpoint is damaged.

    Args:
        folder: A run's `checkpoints`.
        say: Gets a line for each damaged checkpoint.
        learners: The ranks that share the work.
        only_model: Whether to check only the files that hold the weights.
    """
    rank, size = (learners.rank, learners.size) if learners else (0, 1)
    candidates = folders(folder) if rank == 0 else []
    if learners:
        learners = learners.without_timeout()
        candidates = learners.broadcast(candidates)

    def check(candidate: Path) -> tuple[Manifest | None, str | None]:
        try:
            manifest = Manifest.read(candidate)
        except ValueError as error:
            return None, str(error)
        checked = manifest.of_model() if only_model else manifest
        return manifest, checked.damage(rank, size)

    for candidate in candidates:
        read = partial(check, candidate)
        manifest, problem = learners.all_or_none(read, "checking a checkpoint") if learners else read()
        problems = list(filter(None, learners.gather(problem) if learners else [problem]))
        if not problems:
            return manifest
        if rank == 0:
            say(f"checkpoint {candidate} is damaged and skipped: {problems[0]}")
    if candidates:
        raise DataError(f"none of the {len(candidates)} checkpoints in {folder} is intact")
    return None


def load(manifest: Manifest, learners: Learners) -> dict[str, Any]:
    """Return this learner's state from a checkpoint of as many learners, and restore its random state. Collective.

    Raises DataError, on all learners, if `read` does on one.
    """
    state = learners.without_timeout().all_or_none(partial(read, manifest, learners.rank), "reading a checkpoint")
    _set_random_state(state.pop("random"))
    return state


def load_mean(manifest: Manifest, learners: Learners, on_each_host: bool = False) -> dict[str, Any]:
    """Return the mean of all states in a checkpoint, for any number of learners. Collective.

    Weights and optimizer state are averaged. Entries that are not floating-point tensors (counters, names) are learner
    0's. The random state is left out. Raises DataError, on all learners, if `read` does on one.

    Args:
        on_each_host: Whether each host reads all files, so that nothing is sent between hosts. Otherwise the job's
            ranks divide the files. Either way they add their parts up in float64.
    """
    readers = learners.without_timeout()
    group = readers
    ranks: Iterable[int] = range(learners.rank, manifest.learners, learners.size)
    if on_each_host:
        group = readers.on_node()
        parts = min(Counter(learners.node_of).values())  # equally many on all hosts, so that they round alike
        ranks = range(group.rank, manifest.learners, parts) if group.rank < parts else []
    states = ({key: part for key, part in read(manifest, rank).items() if key != "random"} for rank in ranks)
    means, counts = readers.all_or_none(partial(_means, states), "reading a checkpoint")
    return _nested(_mean_of_means(means, counts, group))


def mean_model(manifest: Manifest) -> dict[str, torch.Tensor]:
    """Return the mean model of the checkpoint `manifest` as a state dict. Integer entries are rank 0's."""
    if manifest.is_sharded:
        return _mean_of_shards(manifest)
    states = (read(manifest, rank, with_base=rank == 0) for rank in range(manifest.learners))
    means, _ = _means(state["algorithm"]["model"] for state in states)
    return _nested(means)


def _mean_of_shards(manifest: Manifest) -> dict[str, torch.Tensor]:
    from horovod_dpsgd.training.storage import shard_files  # slow to import

    weights = shard_files.PartReader(manifest.folder, shard_files.MODEL).whole_mean()
    first = read(manifest, 0)["algorithm"]
    return {key: weights[name] for key, name in first["sharded_weights"].items()} | dict(first["model"])


def _means(states: Iterable[dict[str, Any]]) -> tuple[dict[Keys, Any], Counter[Keys]]:
    """Return the means over saved states, and how many tensors went into each.

    Only two states are in memory at a time. An entry that some learners lack, such as optimizer state of a parameter
    without gradients, is the others' mean.
    """
    means: dict[Keys, Any] = {}
    counts: Counter[Keys] = Counter()
    for keys, value in chain.from_iterable(map(_values, states)):
        if isinstance(value, torch.Tensor) and value.is_floating_point():
            counts[keys] += 1
            if counts[keys] > 1:
                mean = means[keys].double()
                new = value.double()
                # lerp subtracts, which would turn a mask's -inf into NaN
                value = torch.where(mean == new, new, mean.lerp(new, 1 / counts[keys])).to(value.dtype)
        elif keys in means:
            continue
        means[keys] = value
    return means, counts


def _mean_of_means(means: dict[Keys, Any], counts: Counter[Keys], learners: Learners) -> dict[Keys, Any]:
    """Combine the learners' `means`, weighted by `counts`. Other entries are learner 0's. Collective."""
    shapes = {keys: (count, means[keys].shape, means[keys].dtype) for keys, count in counts.items()}
    everyone = learners.gather(shapes, "reading a checkpoint")
    result = learners.broadcast({keys: None if keys in counts else value for keys, value in means.items()})
    for keys in dict.fromkeys(keys for saved in everyone for keys in saved):
        entries = [saved[keys] for saved in everyone if keys in saved]
        _, shape, dtype = entries[0]
        part = means[keys].double() * counts[keys] if keys in counts else torch.zeros(shape, dtype=torch.float64)
        mean = learners.sum(part).div_(sum(count for count, _, _ in entries))
        learners.broadcast_(mean)  # MPI need not give all the same bits
        result[keys] = mean.to(dtype)
    return result


def _values(state: dict[str, Any], above: Keys = ()) -> Iterator[tuple[Keys, Any]]:
    """Yield every value in nested dictionaries, with its path."""
    for key, value in state.items():
        if isinstance(value, dict) and value:
            yield from _values(value, (*above, key))
        else:
            yield (*above, key), value


def _nested(values: dict[Keys, Any]) -> dict[str, Any]:
    """Return the nested dictionaries that `_values` flattened."""
    state: dict[str, Any] = {}
    for keys, value in values.items():
        inner = state
        for key in keys[:-1]:
            inner = inner.setdefault(key, {})
        if isinstance(value, dict):
            inner.setdefault(keys[-1], {})  # another learner's may have entries
        else:
            inner[keys[-1]] = value
    return state


def folder_of(checkpoints: Path, step: int) -> Path:
    """Return the folder of the checkpoint of `step`."""
    return checkpoints / f"step-{step:08d}"


def file_name(rank: int) -> str:
    return f"learner-{rank:03d}.pt"


def read(manifest: Manifest, rank: int, with_base: bool = True) -> dict[str, Any]:
    """Return a learner's state in a checkpoint, without running code from the file.

    Raises DataError if the file holds more than tensors, numbers and text.
    """
    path = manifest.folder / file_name(rank)
    try:
        with upgrade.arrays_allowed():
            state: dict[str, Any] = torch.load(path, map_location="cpu", weights_only=True)
    except pickle.UnpicklingError as error:
        match = re.search(r"GLOBAL (\S+)", str(error))
        what = f"it asks for {match[1]}" if match else "it is damaged"
        raise DataError(f"{path} is not loaded: {what}, but only tensors, numbers and text are allowed") from error
    if with_base and "left_out" in state.get("algorithm", {}):
        state["algorithm"]["model"] |= frozen_base.saved(manifest.folder.parent.parent)
    return state


def step_of(folder: Path) -> int:
    return int(folder.name.removeprefix("step-"))


def folders(folder: Path) -> list[Path]:
    """Return the checkpoints' folders, the newest first. Other files are ignored."""
    named = (path for path in folder.glob("step-*") if NAME.fullmatch(path.name))
    return sorted((path for path in named if not is_half_moved(path)), key=step_of, reverse=True)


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
