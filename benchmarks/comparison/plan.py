"""What the comparison runs: the situations, the methods, and the settings that are tuned."""

from dataclasses import dataclass, field
from typing import Any

TARGET_STEP = 200  # the target is the held-out loss of undisturbed DDP at this step
FIRST_DEATH, DEATH_EVERY = 15, 30  # seconds


@dataclass(frozen=True)
class Run:
    """One job. It ends after `seconds`, or after `steps` if they are given."""

    situation: str
    method: str
    seed: int
    seconds: int
    settings: dict[str, float] = field(default_factory=dict)  # the keys of `GRIDS[method]`, and torchft's timeout
    steps: int | None = None
    speeds: tuple[float, ...] = (1, 1, 1, 1)  # of each learner
    batch_seconds: float = 0.2  # at speed 1
    width: int = 128
    hosts: bool = False  # each learner has an emulated host
    rate: str | None = None  # of each host's link
    deaths: tuple[str, ...] = ()  # "killed" or "silent", in turn

    def faults(self) -> list[tuple[int, str, int]]:
        """Return the second, the kind and the learner of each death. Learner 0 is spared: it hosts the rendezvous."""
        seconds = range(FIRST_DEATH, self.seconds, DEATH_EVERY) if self.deaths else ()
        others = len(self.speeds) - 1
        return [(at, self.deaths[n % len(self.deaths)], 1 + (self.seed + n) % others) for n, at in enumerate(seconds)]


STRAGGLER = (1, 1, 1, 0.5)
SITUATIONS: dict[str, dict[str, Any]] = {
    "all-at-once": {"seconds": 240, "rate": "4mbit", "speeds": STRAGGLER, "deaths": ("killed", "silent")},
    "straggler": {"seconds": 120, "speeds": STRAGGLER},
    "slow-link": {"seconds": 120, "rate": "4mbit"},
    "fast-network": {"seconds": 70},
}  # the longest first, so that parallel jobs end at about the same time

RATES = {"lr": (0.007, 0.01, 0.014, 0.02, 0.04)}
GRIDS: dict[str, dict[str, tuple[float, ...]]] = {
    "dpsgd": {**RATES},
    "ddp": {**RATES},
    "powersgd": {**RATES, "rank": (4, 8)},  # 8 is about what the slow link carries during a batch
    "torchft": {**RATES},
    "diloco": {**RATES, "outer_lr": (0.7, 1.0, 1.4), "outer_momentum": (0.5, 0.9)},
}
TUNING_SEED = 100
# The best of each grid, as `python -m benchmarks.comparison tune` prints them
TUNED: dict[str, dict[str, float]] = {
    "dpsgd": {"lr": 0.01},
    "ddp": {"lr": 0.014},
    "powersgd": {"lr": 0.014, "rank": 8},
    "torchft": {"lr": 0.014},
    "diloco": {"lr": 0.014, "outer_lr": 1.0, "outer_momentum": 0.9},
}
ELASTIC, OF_TORCHFT = ("dpsgd", "elastic"), ("torchft", "diloco")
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
    return Run(situation, method, seed, settings=TUNED.get(method, TUNED["dpsgd"]), **details)


def reference(seed: int) -> Run:
    """Return a run of undisturbed DDP that needs no emulated hosts, for the target."""
    return planned("reference", "ddp", seed, seconds=600, steps=TARGET_STEP * 11 // 10, batch_seconds=0.05)
