"""Predict where a share of the weights will be when it is averaged next.

With momentum, learners that have just averaged a weight move apart again in the same direction as before. If they
average the predicted weights instead, the correction also removes a part of this drift. The prediction is

    x + (r + r^2 + ... + r^H) v        v: the last update; r: its correlation with the one before; H: the horizon

r is measured. It is about 0 without momentum, where training oscillates quickly, and after a script has replaced the
weights. Nothing is extrapolated then.

The prediction is wrong where the loss is so curved that learners turn around within the horizon. Averaging it then
pushes them apart, which makes their next updates larger. So the prediction may only be a small part of the distance
that the pair had at its last exchanges, and fades out beyond that. It also fades where updates are large without
separating the learners, as when weight decay shrinks a large constant.

Only optimizers with `betas` are extrapolated. SGD is not, because its updates are unbounded, and neither is Muon. Below
a compression of about 24 it also takes the topology `doubling`. An asynchronous job extrapolates only if it is elastic,
has a number as its `compression` and no `local_steps`, and only over links that carry a message within a step.
"""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

SAMPLED = 8  # r is measured on every eighth weight of a chunk
MAX_CORRELATION = 0.95  # above it, small errors of r would change the prediction too much
# Of the pair's distance. The next distance holds two predictions of each partner, which must not add up to more
MAX_PREDICTION = 1 / 4
# Learners rarely turn around within fewer steps, and their distance is then only a few updates. So the limit grows, to
# 0.46 at two steps and 1.3 at one. At two steps, a limit of 1 already lets them drift apart on curved quadratics
SHORT_HORIZON = 3


class Extrapolation:
    """The recent past of the share that is sent next. All tensors have a row for each chunk.

    horizon: the steps between two averages of a weight, or a column with those of each chunk.
    past: "earlier" is an exchange and a sample of its share two updates before. "last" is the same one update before,
        followed by all of the share.
    """

    def __init__(self, horizon: float | Tensor) -> None:
        self.horizon = horizon
        self.past: dict[str, Any] = {}
        self._kept: tuple[Tensor, Tensor] | None = None

    def note(self, exchange: int, updates_before: int, read: Callable[[int], Tensor]) -> None:
        """Note the weights of an exchange's share, one or two updates before they are sent.

        read(k) returns a copy of every k-th weight of the share's chunks.
        """
        if updates_before == 2:
            self.past["earlier"] = exchange, read(SAMPLED)
        elif "earlier" in self.past and self.past["earlier"][0] == exchange:
            self.past.pop("last", None)  # or there would be two copies for a moment
            self.past["last"] = *self.past["earlier"], read(1)

    def note_correction(self, first_row: int, correction: Tensor, alpha: float) -> None:
        """Note that an average has added alpha x `correction` to some chunks, so that it is not taken for an update.

        first_row: the place of their first one in the share of "earlier".
        """
        _, earlier = self.past["earlier"]
        earlier[first_row : first_row + len(correction)].add_(correction[:, ::SAMPLED], alpha=alpha)

    def keep_update(self, share: Tensor) -> None:
        """Keep the last update of `share`. Requests are extrapolated with it, even if they follow the next update."""
        if "last" in self.past:
            update, gain = self._measure(slice(None), share, out=share)
            self.past, self._kept = {}, (update.bfloat16(), gain)

    def apply(self, exchange: int, rows: slice, values: Tensor, distance: Tensor) -> None:
        """Extrapolate these rows of the share in place, if their past is known. distance: a root mean square."""
        if self._kept:
            update, gain = (kept[rows].float() for kept in self._kept)
        elif "last" in self.past and self.past["last"][0] == exchange:
            update, gain = self._measure(rows, values)
        else:
            return
        size = gain * torch.linalg.vector_norm(update, dim=1, keepdim=True) / update.shape[1] ** 0.5
        fading = (2 - size / (_limit(self._horizon_of(rows)) * distance)).nan_to_num_(0).clamp_(0, 1)
        values.addcmul_(update, gain * fading)

    def _measure(self, rows: slice, values: Tensor, out: Tensor | None = None) -> tuple[Tensor, Tensor]:
        """Return v, and r + r^2 + ... + r^H."""
        earlier, last = (past[rows] for past in self.past["last"][1:])
        update = torch.sub(values, last, out=out).nan_to_num_(0, 0, 0)
        new = update[:, ::SAMPLED]
        old = (last[:, ::SAMPLED] - earlier).nan_to_num_(0, 0, 0)
        # Unlike a cosine, this is small if only one of the two updates is a jump
        r = 2 * (new * old).sum(1, keepdim=True) / new.square().addcmul_(old, old).sum(1, keepdim=True)
        r = r.nan_to_num_(0).clamp_(0, MAX_CORRELATION)
        return update, r * (1 - r ** self._horizon_of(rows)) / (1 - r)

    def _horizon_of(self, rows: slice) -> float | Tensor:
        return self.horizon[rows] if isinstance(self.horizon, Tensor) else self.horizon


def _limit(horizon: float | Tensor) -> float | Tensor:
    """Return the largest prediction that is used in full, as a fraction of the pair's distance."""
    shortness = SHORT_HORIZON / horizon
    at_least_one = shortness.clamp_(min=1) if isinstance(shortness, Tensor) else max(1, shortness)
    return MAX_PREDICTION * at_least_one**1.5


def copy_past(past: dict[str, Any], device: torch.device | str) -> dict[str, Any]:
    """Return a copy of `Extrapolation.past` on a device. Other entries are left out."""
    known = {key: past[key] for key in ("earlier", "last") if past.get(key)}
    return {key: (number, *(t.to(device, copy=True) for t in tensors)) for key, (number, *tensors) in known.items()}
