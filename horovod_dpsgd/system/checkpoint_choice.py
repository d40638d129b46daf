"""Choose the checkpoint to resume from: the one rule of the training programs, scripts and frameworks.

Each format lists what its disks hold, and `choose` answers without touching them: **of this run's intact checkpoints,
the newest wins.** What a disk lacks means nothing, since nobody can tell a deleted checkpoint from a lost disk.

A thorough check reads a whole checkpoint. So `choose_checked` takes them for intact, and checks only those it chooses.
"""

from collections.abc import Callable, Collection, Hashable, Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from horovod_dpsgd.errors import DataError


class MixedRuns(DataError):
    """The disks have checkpoints of different runs, and resuming one would replace the other."""


class NoneIntact(DataError):
    """The disks have checkpoints, but none that can be resumed from."""


@dataclass(frozen=True)
class Held:
    """A checkpoint on one disk, or that disk's part of one.

    Attributes:
        disk: The first rank that sees the disk.
        run: The name of its run. It is empty if that cannot be read, or if an earlier release has stored none.
        is_intact: False if it is damaged, or cannot be resumed from for another reason.
        ranks: The ranks whose files the disk has.
        size: How many ranks' files make the checkpoint complete.
        age: Orders checkpoints before their steps do, in a format that has a better measure of training.
        save: Tells apart two checkpoints of one step, which hosts may have saved without each other.
        rewinds: The steps to which the user had sent the run back before it saved this, in that order.
    """

    disk: int
    path: Path
    step: int
    run: str = ""
    is_intact: bool = True
    ranks: frozenset[int] = frozenset({0})
    size: int = 1
    age: tuple[int, ...] = ()
    save: Hashable = None
    rewinds: tuple[int, ...] = ()

    @property
    def recency(self) -> tuple[int, ...]:
        return *self.age, self.step


@dataclass(frozen=True)
class Chosen:
    """The checkpoint to resume from.

    Attributes:
        parts: Its parts or copies, in the order of their disks.
        rewinds: What the run's next checkpoints must store as theirs.
        abandoned: The checkpoints from which the user has gone back. Set them aside before the run saves.
    """

    parts: tuple[Held, ...]
    rewinds: tuple[int, ...] = ()
    abandoned: tuple[Held, ...] = ()

    @property
    def first(self) -> Held:
        return self.parts[0]

    @property
    def is_complete(self) -> bool:
        """Whether the disks together have the file of every rank."""
        return len(_ranks(self.parts)) >= self.first.size


def choose(held: Iterable[Held], hosts: Sequence[str], step: int | None = None) -> Chosen | None:
    """Return the checkpoint to resume from, or None if the disks have nothing.

    Args:
        hosts: The host of each rank.
        step: The step to go back to. A run does so only once, so that a restart of the same command loses nothing.

    Raises:
        MixedRuns: If the checkpoints are of different runs.
        NoneIntact: If there are checkpoints, but none is intact.
        DataError: If no intact checkpoint has `step`.
    """
    held = sorted(held, key=lambda each: each.disk)
    if not held and step is None:
        return None
    rewinds = max((each.rewinds for each in held), key=len, default=())
    runs = mixed_runs(held, hosts, rewinds)
    if runs:
        raise MixedRuns(
            f"the checkpoints in {held[0].path.parent} are of different runs ({runs}). Move away those that you do "
            "not want, or start over in another folder"
        )

    candidates = [each for each in held if each.is_intact and not _is_abandoned(each, rewinds)]
    if step is not None and rewinds[-1:] != (step,):
        candidates = _of_step(candidates, step)
        rewinds = (*rewinds, step)
    if not candidates:
        raise NoneIntact(f"no checkpoint in {held[0].path.parent} is intact: {describe(held, hosts)}")

    saves: dict[Hashable, list[Held]] = {}
    for each in candidates:
        saves.setdefault((each.recency, each.save), []).append(each)
    parts = max(saves.values(), key=_preference)
    return Chosen(tuple(parts), rewinds, tuple(each for each in held if _is_abandoned(each, rewinds)))


def choose_checked(
    held: Iterable[Held], hosts: Sequence[str], damaged: Callable[[Chosen], Collection[Held]], step: int | None = None
) -> Chosen | None:
    """Like `choose`, but it chooses again for as long as `damaged`, which checks a choice, names new ones."""
    held = list(held)
    while True:
        chosen = choose(held, hosts, step)
        rejected = damaged(chosen) if chosen else ()
        checked = [replace(each, is_intact=False) if each in rejected else each for each in held]
        if checked == held:
            return chosen
        held = checked


def describe(held: Iterable[Held], hosts: Sequence[str], disks: Iterable[int] = ()) -> str:
    """Say which step each disk has come to, as in "host1 has step 20, host2 has no checkpoint".

    Args:
        disks: Those to name even if they hold nothing.
    """
    newest = dict.fromkeys(disks, "no checkpoint")
    for each in sorted(held, key=lambda each: each.recency):
        newest[each.disk] = f"step {each.step}"
    names = [hosts[disk] for disk in newest]
    phrases = []
    for disk in sorted(newest):
        rank = f" (rank {disk})" if names.count(hosts[disk]) > 1 else ""
        phrases.append(f"{hosts[disk]}{rank} has {newest[disk]}")
    return ", ".join(phrases)


def mixed_runs(held: Sequence[Held], hosts: Sequence[str], rewinds: tuple[int, ...] = ()) -> str:
    """Describe which disks have which run, or return "" if all checkpoints are of one."""
    by_run: dict[str, list[Held]] = {}
    for each in held:
        if each.run:
            by_run.setdefault(each.run, []).append(each)
    if len(by_run) == 1:
        # A run gets its name when it resumes from the newest checkpoint without one. So it has saved no newer one
        newest = max(each.recency for each in held if each.run)
        current = [each for each in held if not _is_abandoned(each, rewinds)]
        nameless = [each for each in current if each.is_intact and not each.run and each.recency > newest]
        if nameless:
            by_run[""] = nameless
    return "; ".join(describe(of_run, hosts) for of_run in by_run.values()) if len(by_run) > 1 else ""


def _is_abandoned(checkpoint: Held, rewinds: tuple[int, ...]) -> bool:
    """Return whether the run has gone back to an earlier step since it saved this checkpoint."""
    return any(checkpoint.step > step for step in rewinds[len(checkpoint.rewinds) :])


def _of_step(intact: list[Held], step: int) -> list[Held]:
    found = [each for each in intact if each.step == step]
    if not found:
        steps = ", ".join(map(str, sorted({each.step for each in intact}))) or "none"
        raise DataError(f"there is no intact checkpoint of step {step} (steps that have one: {steps})")
    return found


def _ranks(parts: Iterable[Held]) -> set[int]:
    return {rank for part in parts for rank in part.ranks}


def _preference(parts: list[Held]) -> tuple[tuple[int, ...], bool, int]:
    ranks = len(_ranks(parts))
    return parts[0].recency, ranks >= parts[0].size, ranks
