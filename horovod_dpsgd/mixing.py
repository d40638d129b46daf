"""The options for averaging weights, other than the topology: their names, defaults and limits.

Each is a keyword of `DecentralizedOptimizer` and a key of recipes. With the defaults a step is eq. 2 of the paper.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields
from numbers import Integral, Real
from typing import Any, Literal

type Compression = Literal["none", "bfloat16", "auto"] | float


@dataclass(frozen=True)
class Mixing:
    """How learners mix their weights. Raises ValueError for values of a wrong type or size.

    Attributes:
        compression: "bfloat16" exchanges weights rounded to bfloat16. With a number N an exchange sends at most 1/N of
            their float32 size (see `gossip.codec_class`). With the topology `hierarchical`, hosts exchange 1/N of
            the weights instead (see `gossip.transports.crossing`). With "auto" each asynchronous pair sends what its
            link carries in a step. Synchronous learners replace it by a number (see `algorithms.traffic.link_fit`).
        local_steps: Average only once in this many steps; nothing is sent in between.
        mixing_strength: Move only this fraction of the way to the average. A number, or a function of the step.
        mixing_delay: Average the weights of this many steps ago, so that an exchange may take longer than a step. It
            must be below `local_steps`.
        mix_after_update: Average the updated weights. By default the update is applied to the averaged weights.
        outer_lr, outer_momentum: An outer optimizer over the local steps, as in DiLoCo (see `algorithms.outer`). It
            mixes after the update.
    """

    compression: Compression = "none"
    local_steps: int = 1
    mixing_strength: float | Callable[[int], float] = 1.0
    mixing_delay: int = 0
    mix_after_update: bool = False
    outer_lr: float | None = None
    outer_momentum: float = 0.9

    def __post_init__(self) -> None:
        if self.compression not in ("none", "bfloat16", "auto"):
            wanted = '"none", "bfloat16", "auto" or a number, 2 or more'
            self._check("compression", Real, lambda x: 2 <= x < math.inf, wanted)
        self._check("local_steps", Integral, lambda x: x >= 1, "a whole number, 1 or more")
        self._check("mixing_delay", Integral, lambda x: x >= 0, "a whole number, 0 or more")
        self._check("outer_momentum", Real, lambda x: 0 <= x < 1, "a number from 0 to below 1")
        if not callable(self.mixing_strength):
            self._check("mixing_strength", Real, lambda x: 0 < x <= 1, "a number above 0, and 1 at most")
        if self.outer_lr is not None:
            self._check("outer_lr", Real, lambda x: x > 0, "a number above 0")

    def _check(self, key: str, kind: type, fits: Callable[[Any], bool], wanted: str) -> None:
        value = getattr(self, key)
        if not (isinstance(value, kind) and fits(value)):
            raise ValueError(f"{key} is {wanted}, not {value!r}")

    @classmethod
    def among(cls, values: Mapping[str, Any]) -> Mixing:
        """Pick these options out of a larger mapping, such as a recipe or a function's arguments."""
        return cls(**{key: values[key] for key in DEFAULTS})

    def used(self) -> list[str]:
        """Return the keys that make mixing differ from eq. 2. A momentum alone makes no outer optimizer."""
        return [key for key, default in DEFAULTS.items() if getattr(self, key) != default and key != "outer_momentum"]


DEFAULTS: dict[str, Any] = {field.name: field.default for field in fields(Mixing)}
ASYNCHRONOUS = ("compression", "local_steps")  # the keys that AD-PSGD takes

# The pairs of features that exclude each other, with the reason. `refusal` says what the features are
REFUSED: dict[tuple[str, str], str] = {
    **{
        ("asynchronous", key): f"asynchronous takes topology, {' and '.join(ASYNCHRONOUS)}, but not {key}"
        for key in DEFAULTS
        if key not in (*ASYNCHRONOUS, "outer_momentum")
    },
    ("synchronous elastic", "compression=auto"): 'in an elastic job, compression "auto" needs asynchronous=True (in a '
    "recipe, algo adpsgd). Leave it out, or give a number, such as 64",
    ("compression=auto", "outer_lr"): 'outer_lr needs the average of all weights, and compression "auto" sends a share',
    ("compression=N", "outer_lr"): "outer_lr needs the average of all weights, and a numeric compression sends a share",
    ("slow_momentum", "not rescaled"): "slow_momentum needs rescale_updates=True",
    ("slow_momentum", "outer_lr"): "slow_momentum and outer_lr each add a momentum over many steps: use only one",
    ("hierarchical", "compression=bfloat16"): "topology hierarchical exchanges no weights in bfloat16: give "
    "compression a number, such as 4",
    ("compressed hierarchical", "asynchronous"): "asynchronous learners cannot compress with the topology "
    "hierarchical: use matching",
    ("elastic", "hierarchical"): "the topology hierarchical cannot work in an elastic job, whose learners come and go: "
    "use matching",
    ("ranks_per_learner", "mesh"): "with mesh, each replica is a learner already: leave ranks_per_learner out",
    ("ranks_per_learner", "hierarchical"): "topology hierarchical averages the learners of a host, and "
    "ranks_per_learner makes them one learner: use matching",
    ("ranks_per_learner", "asynchronous"): "asynchronous learners of a fixed group have one rank each: leave "
    "ranks_per_learner out",
}


def refusal(
    mixing: Mixing,
    topology: str,
    asynchronous: bool = False,
    elastic: bool = False,
    mesh: bool = False,
    ranks_per_learner: object = None,
    rescale_updates: bool | None = None,
    slow_momentum: bool = False,
) -> str | None:
    """Return why these options do not work together, or None.

    Args:
        mixing: The options for averaging.
        topology: The topology's name.
        asynchronous: Whether the algorithm is AD-PSGD.
        elastic: Whether the job is elastic.
        mesh: Whether the model is sharded over a mesh.
        ranks_per_learner, rescale_updates, slow_momentum: As the user has given them.
    """
    is_number = ranks_per_learner is not True and isinstance(ranks_per_learner, Integral) and int(ranks_per_learner) > 0
    if not (is_number or ranks_per_learner in (None, "host")):
        return f'ranks_per_learner is "host" or a whole number, 1 or more, not {ranks_per_learner!r}'
    compression = mixing.compression if isinstance(mixing.compression, str) else "N"
    modes = {
        "asynchronous": asynchronous,
        "synchronous elastic": elastic and not asynchronous,
        "elastic": elastic,
        "mesh": mesh,
        "ranks_per_learner": ranks_per_learner not in (None, 1),
        "slow_momentum": slow_momentum,
        "not rescaled": rescale_updates is False,
        "compressed hierarchical": topology == "hierarchical" and compression != "none",
    }
    features = {topology, f"compression={compression}", *mixing.used()}
    features.update(name for name, is_used in modes.items() if is_used)
    return next((reason for pair, reason in REFUSED.items() if features.issuperset(pair)), None)
