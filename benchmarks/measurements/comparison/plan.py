"""Define what the comparison runs: the situations, the methods, and the settings that are tuned."""

from dataclasses import dataclass, field
from itertools import cycle
from typing import Any

FIRST_DEATH = 40  # seconds
DEATH_EVERY = 60  # seconds
PREEMPTION_AT = 70  # seconds
# Seconds after which every method gives up on a silent host. torchft needs more than 10 to heal a replica here
TIMEOUT = 15


@dataclass(frozen=True)
class PlannedRun:
    """One job, which has `seconds` to train.

    Attributes:
        is_whole_job: Whether that time includes the start, checkpoints, evaluations and the final save. Otherwise only
            the steps are timed. A whole job with deaths also has a preemption with a notice.
    """

    situation: str
    method: str
    seed: int
    settings: dict[str, float] = field(default_factory=dict)  # the keys of `GRIDS[method]`, and torchft's timeout
    seconds: int = 160
    speeds: tuple[float, ...] = (1, 1, 1, 1)  # of each learner
    batch: int = 8  # sequences of each learner
    batch_seconds: float = 0.4  # at speed 1
    width: int = 64
    hosts: bool = False  # each learner has an emulated host
    rate: str | None = None  # of each host's link
    deaths: tuple[str, ...] = ()  # "killed" or "silent", in turn
    is_whole_job: bool = True

    def faults(self) -> list[tuple[int, str, int]]:
        """Return the second, the kind and the learner of each fault.

        Learner 0 is spared because it hosts the rendezvous, and the last one because it may be the straggler.
        """
        seconds = range(FIRST_DEATH, self.seconds, DEATH_EVERY) if self.deaths else ()
        faults = list(zip(seconds, cycle(self.deaths)))
        if faults and self.is_whole_job:
            faults.append((PREEMPTION_AT, "preempted"))
        others = len(self.speeds) - 2
        return [(at, kind, 1 + (self.seed + n) % others) for n, (at, kind) in enumerate(sorted(faults))]

    def shares(self) -> list[float]:
        """Return the part of a batch that each learner takes.

        The baselines give the straggler a smaller batch, so that nobody waits for it.
        """
        if self.method not in BASELINES:
            return [1] * len(self.speeds)
        return [max(1, round(self.batch * speed)) / self.batch for speed in self.speeds]


STRAGGLER = (1, 1, 1, 0.5)
SLOW_LINK = "4mbit+25ms"
SITUATIONS: dict[str, dict[str, Any]] = {
    "fast-network": {},
    "slow-link": {"rate": SLOW_LINK},
    "all-at-once": {"rate": SLOW_LINK, "speeds": STRAGGLER, "deaths": ("killed", "silent")},
    "straggler": {"speeds": STRAGGLER},
}

# `tune` begins with `TUNED`, and tries one setting after the other, each with the best values of those before it
ADAMW: dict[str, tuple[float, ...]] = {
    "beta_2": (0.95, 0.99, 0.999),
    "lr": (0.006, 0.012, 0.024),
    "warmup": (0.05, 0.2, 0.4),
}
# torchft needs more steps between two fragments than their delay, which is 2
OUTER = {"fragment_every": (3, 5, 10), "outer_lr": (0.2, 0.4, 0.7, 1.0), "outer_momentum": (0.2, 0.5, 0.8, 0.9)}
GRIDS: dict[str, dict[str, tuple[float, ...]]] = {
    "dpsgd": ADAMW,
    "ddp": ADAMW,
    "powersgd": ADAMW | {"rank": (4, 8, 16)},
    "diloco": ADAMW | OUTER,
}
TUNING_SEED = 100
# The best of results/comparison/tuning.jsonl. Fewer steps fit on the slow link, which changes the best values
TUNED: dict[tuple[str, str], dict[str, float]] = {
    ("fast-network", "dpsgd"): {"beta_2": 0.99, "lr": 0.012, "warmup": 0.2},
    ("fast-network", "ddp"): {"beta_2": 0.99, "lr": 0.012, "warmup": 0.2},
    ("fast-network", "powersgd"): {"beta_2": 0.95, "lr": 0.012, "warmup": 0.2, "rank": 16},
    ("fast-network", "diloco"): {
        "beta_2": 0.999,
        "lr": 0.012,
        "warmup": 0.2,
        "fragment_every": 3,
        "outer_lr": 0.4,
        "outer_momentum": 0.8,
    },
    ("slow-link", "dpsgd"): {"beta_2": 0.999, "lr": 0.012, "warmup": 0.2},
    ("slow-link", "ddp"): {"beta_2": 0.99, "lr": 0.012, "warmup": 0.2},
    ("slow-link", "powersgd"): {"beta_2": 0.999, "lr": 0.012, "warmup": 0.4, "rank": 8},
    ("slow-link", "diloco"): {
        "beta_2": 0.999,
        "lr": 0.012,
        "warmup": 0.2,
        "fragment_every": 5,
        "outer_lr": 0.7,
        "outer_momentum": 0.5,
    },
}
# These use the settings of a method that computes the same update, or nearly so
TUNED_AS = {"torchft": "ddp", "elastic": "dpsgd", "torchrun": "dpsgd", "mpirun": "dpsgd"}
ELASTIC = ("dpsgd", "elastic")
OF_TORCHFT = ("torchft", "diloco")
BASELINES = ("ddp", "powersgd", *OF_TORCHFT)
METHODS = ("dpsgd", *BASELINES)
NAMES = {
    "dpsgd": "DPSGD",
    "ddp": "DDP with restarts",
    "powersgd": "DDP with PowerSGD",
    "torchft": "torchft",
    "diloco": "torchft, streaming DiLoCo",
    # Only `python -m benchmarks.measurements.elastic` runs these, which are synchronous and uncompressed
    "elastic": "DPSGD, synchronous",
    "torchrun": "DPSGD under torchrun",
    "mpirun": "DPSGD under mpirun",
}


def planned(situation: str, method: str, seed: int, **details: Any) -> PlannedRun:
    """Return a run with the method's tuned settings."""
    link = "slow-link" if details.get("rate") else "fast-network"
    return PlannedRun(situation, method, seed, TUNED[link, TUNED_AS.get(method, method)], **details)


def trial(situation: str, method: str, settings: dict[str, float]) -> PlannedRun:
    """Return a run for tuning."""
    name = "-".join(map(str, [situation, *settings.values()]))
    return PlannedRun(name, method, TUNING_SEED, settings, hosts=True, **SITUATIONS[situation])
