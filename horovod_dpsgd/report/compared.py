"""Find how runs differ: in the algorithm, in the conditions under which algorithms are compared, and in the seed."""

import json
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from horovod_dpsgd import mixing
from horovod_dpsgd.algorithms import ALGORITHMS
from horovod_dpsgd.report.runs import UNCOMPARED, Run, by_settings, grouped, with_distinct_data

# Keys that belong to the algorithm. Runs that differ in any other key that shapes a result have different conditions.
METHOD = (
    "algo", "power_sgd_rank", "topology", "noise_std", "mix_moments", *mixing.DEFAULTS, "mixing_strength_end",
    "ranks_per_learner", "optimizer", "slow_learner", "jitter",
)  # fmt: skip
NAMED = ("algo", "topology", "noise_std")  # keys of `METHOD` that `Run.label` has already
FIRST = ("task", "model")  # name conditions by these first: other differences often follow from them
SHORT_NAMES = {"lr": "rate", "batch_size": "batch"}


@dataclass(frozen=True)
class Setting:
    """Runs that differ only in the seed.

    Attributes:
        condition: Empty if all runs compared have the same one.
    """

    runs: Sequence[Run]
    method: str
    condition: str

    @property
    def name(self) -> str:
        return ": ".join(filter(None, (self.condition, self.method)))

    @property
    def is_timed(self) -> bool:
        return all(run.is_timed for run in self.runs)


class Comparison:
    """Runs that are compared: how they differ, and what they have in common.

    Attributes:
        tasks: The runs of each task.
    """

    def __init__(self, runs: Sequence[Run]) -> None:
        self.runs = with_distinct_data(runs)
        self.tasks = grouped(self.runs, lambda run: str(run.facts.get("task")))
        self._keys = list(dict.fromkeys(key for run in self.runs for key in run.facts))

    @cached_property
    def differing(self) -> list[str]:
        """The keys in which runs of one task differ, with a dot for a key inside a key; and "task", if there are
        several."""
        several = {"task"} if len(self.tasks) > 1 else set()
        groups = self.tasks.values()
        return [key for key in self._keys if key in several or any(len(self.values(runs, key)) > 1 for runs in groups)]

    @cached_property
    def by_task(self) -> list[str]:
        """The keys that have one value in each task, but not the same in all."""
        return [key for key in self._keys if key not in self.differing and len(self.values(self.runs, key)) > 1]

    @cached_property
    def common(self) -> dict[str, Any]:
        """The other keys, with their value."""
        others = {*self.differing, *self.by_task}
        return {key: self.runs[0].facts.get(key) for key in self._keys if key not in others}

    @cached_property
    def settings(self) -> list[Setting]:
        """Groups of runs that differ only in the seed, sorted by condition, then by algorithm."""

        def place(group: list[Run]) -> tuple[Any, ...]:
            return [_rank(group[0].facts.get(key)) for key in self.condition_keys], _place_of(group[0])

        groups = sorted(by_settings(self.runs), key=place)
        return [Setting(group, self.method(group[0]), self.condition(group[0])) for group in groups]

    @property
    def conditions(self) -> dict[str, list[Setting]]:
        """The settings of each condition."""
        return grouped(self.settings, lambda setting: setting.condition)

    @property
    def methods(self) -> dict[str, Run]:
        """The names of the algorithms, each with one of its runs."""
        names = {self.method(run): run for run in self.runs}
        return dict(sorted(names.items(), key=lambda item: _place_of(item[1])))

    def method(self, run: Run) -> str:
        """Return the algorithm's name, with the settings that tell it from others here: "DPSGD, matching, compression
        bfloat16"."""
        more = [key for key in METHOD if key in self.differing and key not in NAMED]
        return ", ".join([run.label, *(_label(key, run.facts.get(key)) for key in more)])

    def condition(self, run: Run, known: Collection[str] = ()) -> str:
        """Return the run's condition as text, such as "batch 512, rate 0.4".

        Args:
            known: Keys to leave out.
        """
        return ", ".join(_label(key, run.facts.get(key)) for key in self.condition_keys if key not in known)

    def values(self, runs: Iterable[Run], key: str) -> list[Any]:
        """Return the different values of a key in some runs, sorted; None where it is not set."""
        distinct = {_text(value): value for value in (run.facts.get(key) for run in runs)}
        return sorted(distinct.values(), key=_rank)

    @cached_property
    def condition_keys(self) -> list[str]:
        """The fewest keys that tell the conditions apart, chosen one by one. Task and model come first, and the rate
        last, since it often follows from the batch."""
        candidates = [key for key in self.differing if key not in METHOD and key not in UNCOMPARED]
        if "learners" in candidates and len({run.ranks for run in self.runs}) == 1:
            candidates.remove("learners")  # how the same ranks form learners belongs to the method
        chosen: list[str] = []
        for key in sorted(candidates, key=lambda key: (key not in FIRST, key == "lr")):
            if self._apart([*chosen, key]) > self._apart(chosen):
                chosen.append(key)
        return chosen

    def _apart(self, keys: Sequence[str]) -> int:
        """Return how many conditions the keys tell apart."""
        return len({tuple(_text(run.facts.get(key)) for key in keys) for run in self.runs})


def _label(key: str, value: Any) -> str:
    """Return a setting as text, such as "rate 0.4"; for task, model and data the value alone."""
    if key in ("task", "model", "data"):
        return str(value)
    name = short(key)
    labels = {None: f"{name} not set", True: name, False: f"no {name}"}
    return labels[value] if value is None or isinstance(value, bool) else f"{name} {written(value)}"


def short(key: str) -> str:
    """Return a key's short name: "rate" for "lr", "width" for "model_options.width"."""
    return SHORT_NAMES.get(key, key.rpartition(".")[2])


def _place_of(run: Run) -> tuple[int, float]:
    """Sort algorithms as in `ALGORITHMS`, unknown ones last, and SSGD* by its noise."""
    algo = run.result["algo"]
    return [*ALGORITHMS, algo].index(algo), run.config["noise_std"]


def written(value: Any) -> str:
    """Return a value of a recipe as text: 0.4, true, "cosine", [5, 7]; a dash for None."""
    if value is None:
        return "–"
    if isinstance(value, float):
        return f"{value:g}"
    return value if isinstance(value, str) else json.dumps(value)


def _text(value: Any) -> str:
    return json.dumps(value, sort_keys=True, default=str)


def _rank(value: Any) -> tuple[int, float, str]:
    """Sort values of any type: None, then numbers, then the rest as text."""
    if value is None:
        return (0, 0.0, "")
    return (1, float(value), "") if isinstance(value, int | float) else (2, 0.0, _text(value))
