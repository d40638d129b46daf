"""Look up the distributed algorithms by name. A new one is a file beside these and a line in `ALGORITHMS`."""

from __future__ import annotations

from dataclasses import dataclass
from pkgutil import resolve_name
from typing import TYPE_CHECKING

from horovod_dpsgd import lazily, mixing

if TYPE_CHECKING:
    from horovod_dpsgd.algorithms.base import Algorithm, Outer, Settings

__getattr__ = lazily.importer(__name__, dict.fromkeys(("Algorithm", "Outer", "Settings"), "base"))


@dataclass(frozen=True)
class Entry:
    """Describes an algorithm without importing its module, which imports PyTorch.

    Attributes:
        kind: Where its class is, as MODULE:CLASS.
        asynchronous: The same as `Algorithm.asynchronous`.
        takes: The recipe keys that it accepts, of those that not all algorithms do.
    """

    kind: str
    asynchronous: bool = False
    takes: frozenset[str] = frozenset()


ALGORITHMS = {
    "ssgd": Entry("ssgd:SSGD", takes=frozenset({"power_sgd_rank", "shard_model"})),
    "ssgd-star": Entry("ssgd_star:SSGDStar", takes=frozenset({"noise_std"})),
    "dpsgd": Entry(
        "dpsgd:DPSGD",
        takes=frozenset({"topology", "mix_moments", "ranks_per_learner", "shard_model", *mixing.DEFAULTS}),
    ),
    "adpsgd": Entry("adpsgd:ADPSGD", asynchronous=True, takes=frozenset({"topology", *mixing.ASYNCHRONOUS})),
}


def taking(key: str) -> str:
    """Return the algorithms that accept a recipe key, as text: "dpsgd and adpsgd"."""
    return " and ".join(name for name, entry in ALGORITHMS.items() if key in entry.takes)


def find(name: str) -> type[Algorithm]:
    """Return the algorithm called `name`. Raises KeyError if there is none."""
    algorithm: type[Algorithm] = resolve_name(f"{__name__}.{ALGORITHMS[name].kind}")
    return algorithm


__all__ = ["ALGORITHMS", "Algorithm", "Entry", "Outer", "Settings", "find", "taking"]
