"""What the comparison runs: the situations, the methods, and the settings that are tuned."""

from dataclasses import dataclass, field
from typing import Any

FIRST_DEATH, DEATH_EVERY = 40, 60  # seconds
# Seconds after which every method gives up on a silent host. torchft needs more than 10 to heal a replica here
TIMEOUT = 15


@dataclass(frozen=True)
class Run:
    """One job. Its learning rate reaches 0 after `seconds`, and then it ends."""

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

    def faults(self) -> list[tuple[int, str, int]]:
        """Return the second, the kind and the learner of each death.

        Learner 0 is spared because it hosts the rendezvous, and the last one because it may be the straggler.
        """
        seconds = range(FIRST_DEATH, self.seconds, DEATH_EVERY) if self.deaths else ()
        others = len(self.speeds) - 2
        return [(at, self.deaths[n % len(self.deaths)], 1 + (self.seed + n) % others) for n, at in enumerate(seconds)]

    def shares(self) -> list[float]:
        """Return the part of a batch that each learner takes. A peer shrinks a straggler's, so that nobody waits."""
        return [max(1, round(self.batch * speed)) / self.batch if self.method in PEERS else 1 for speed in self.speeds]


STRAGGLER, SLOW_LINK = (1, 1, 1, 0.5), "4mbit+25ms"
SITUATIONS: dict[str, dict[str, Any]] = {
    "fast-network": {},
    "slow-link": {"rate": SLOW_LINK},
    "all-at-once": {"rate": SLOW_LINK, "speeds": STRAGGLER, "deaths": ("killed", "silent")},
    "straggler": {"speeds": STRAGGLER},
}

# `tune` tries one setting after the other, each with the best of those before it and the first of those after it
RATES: dict[str, tuple[float, ...]] = {"lr": (0.0015, 0.003, 0.006, 0.012, 0.024)}
GRIDS: dict[str, dict[str, tuple[float, ...]]] = {
    "dpsgd": RATES,
    "ddp": RATES,
    "powersgd": RATES | {"rank": (4, 8, 16)},
    "torchft": RATES,
    "diloco": RATES | {"outer_momentum": (0.5, 0.2, 0.9), "outer_lr": (1.0, 0.7, 1.4), "fragment_every": (10, 5, 20)},
}
TUNING_SEED = 100
# As `python -m benchmarks.comparison tune` prints them
TUNED: dict[str, dict[str, float]] = {
    "dpsgd": {"lr": 0.006},
    "ddp": {"lr": 0.003},
    "powersgd": {"lr": 0.003, "rank": 4},
    "torchft": {"lr": 0.006},
    "diloco": {"lr": 0.003, "outer_momentum": 0.2, "outer_lr": 1.4, "fragment_every": 10},
}
ELASTIC, OF_TORCHFT = ("dpsgd", "elastic"), ("torchft", "diloco")
PEERS = ("ddp", "powersgd", *OF_TORCHFT)
NAMES = {
    "dpsgd": "DPSGD",
    "ddp": "DDP with restarts",
    "powersgd": "DDP with PowerSGD",
    "torchft": "torchft",
    "diloco": "torchft, streaming DiLoCo",
    # Only `python -m benchmarks.elastic` runs these, which are synchronous and uncompressed
    "elastic": "DPSGD, synchronous",
    "torchrun": "DPSGD under torchrun",
    "mpirun": "DPSGD under mpirun",
}


def planned(situation: str, method: str, seed: int, **details: Any) -> Run:
    """Return a run with the method's tuned settings."""
    return Run(situation, method, seed, TUNED.get(method, TUNED["dpsgd"]), **details)


def trial(method: str, settings: dict[str, float], varied: str) -> Run:
    """Return a run for tuning: of the learning rate on the fast network, and of other settings on the slow link."""
    situation = "fast-network" if varied == "lr" else "slow-link"
    name = "-".join(map(str, [situation, *settings.values()]))
    return Run(name, method, TUNING_SEED, settings, hosts=True, **SITUATIONS[situation])
