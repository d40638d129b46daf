"""Estimate, for each tensor, the fraction of a learner's squared gradient that is signal and not sampling noise.

The noise of two batches is independent, so it cancels in the inner product of two successive gradients:

    p <- p + 0.2 (<g_t, g_t-1> - p)
    A <- beta A + p + 2 max(0, -p - e)        B <- beta B + <g_t, g_t>        r = A / B, between 0 and 1

e is the standard error of p. A product that is clearly negative belongs to a gradient that oscillates, which is signal
too. So the steps of a tensor that is becoming unstable get shorter, as they do under DDP. Estimates from Adam's first
moment miss this, and training collapses with them. |p| would count the noise of p as signal, and give too short steps.

Two corrections follow. Noise that learners share, such as the task of a step, does not average out either. It shows in
the inner product with a partner's gradient of the same step, where that is clearly larger than <g_t, g_t-1>. And Lion,
Muon and LAMB normalize the momentum m = sum_k a_k g_t-k, in which the fraction of the noise is smaller:

    1 - r_m = (1 - r) sum_k a_k^2 |g_t-k|^2 / |m|^2
"""

import math
from collections import defaultdict
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import torch
from torch import Tensor

from horovod_dpsgd.algorithms.rescaling.optimizers import Momentum
from horovod_dpsgd.algorithms.rescaling.statistics import GradientStats, PartnerStats, Products, UsageCounts
from horovod_dpsgd.pytorch.dtensor import is_sharded, local, part_of, sum_over_shards

SAMPLES = 1024  # elements of each tensor
WINDOW = 10  # steps in a sketch
PROJECTIONS = 16  # random projections of each step's sample
MIN_STANDARD_ERRORS = 2.5  # by which a partner's estimate must be larger
SAMPLED_ROWS = 32  # of a tensor in which the ordinary sample finds no gradient
MAX_PRIOR_WEIGHT = 4  # observations: the most that the guess of independent learners weighs in `chance`


class ObservedStep(NamedTuple):
    """A step that waits for `collect`."""

    products: Tensor  # the stacked `Products`, each summed in parts: [4, PROJECTIONS, tensors]
    has_gradient: list[bool]
    slot: int  # in the sketch


class Estimate(NamedTuple):
    """Vectors with an entry for each tensor."""

    signal: Tensor  # r_m, or 1 where nothing is known
    shared_noise: Tensor  # the part of r that only a partner shows
    mean_square: Tensor  # of the gradient


class SignalEstimator:
    """The running estimate for a list of parameters. `observe` stays on their device; only `collect` waits for it.

    Args:
        ignores_sharding: Whether the ranks of a sharded model divide the sample of each whole tensor among them, so
            that the estimate is an unsharded model's. Otherwise each rank takes a full sample of its shard.

    Attributes:
        sketch: The projections of the gradients that were collected last, [WINDOW * PROJECTIONS, tensors], followed by
            their usage, [WINDOW, tensors]. That is positive with a gradient, negative without, and zero if the step was
            not observed.
    """

    def __init__(self, ignores_sharding: bool = False) -> None:
        self.ignores_sharding = ignores_sharding
        self._pending: list[ObservedStep] = []
        self._trained_rows: dict[int, Tensor] = {}
        self._set_tensors(defaultdict(lambda: torch.zeros(0, 0, dtype=torch.float32, device="cpu")), 0)

    def _set_tensors(self, state: dict[str, Any], count: int) -> None:
        """Take the tensors of a `state_dict`, cut or padded with zeros for `count` parameters."""

        def rows(key: str, length: int) -> Tensor:
            return _padded(state[key].to("cpu", torch.float64), length, count)

        self._last = _padded(state["last"], count, SAMPLES)  # the latest sample of each gradient
        self._momentum = _padded(state["momentum"], count, SAMPLES)  # of the samples
        self._stats = GradientStats(*rows("sums", len(GradientStats._fields)))
        self._partner_stats = PartnerStats(*rows("shared", len(PartnerStats._fields)))
        self._usage = UsageCounts(*rows("uses", len(UsageCounts._fields)))
        self.sketch = rows("sketch", WINDOW * PROJECTIONS + WINDOW)
        (self._sketch_signal,) = rows("recent", 1)  # r in the steps of the sketch
        (self._misses,) = rows("misses", 1)  # see `_find_trained_rows`

    @torch.no_grad()
    def observe(
        self, parameters: Sequence[Tensor], penalties: Sequence[float], momenta: Sequence[Momentum], step: int
    ) -> Tensor:
        """Sample the gradients of a step.

        Args:
            parameters: The optimizer's parameters, in the order of its groups.
            penalties: For each parameter, the L2 weight decay that the optimizer adds to the gradient.
            momenta: For each parameter, the momentum that the optimizer normalizes.
            step: The step's number, which decides its slot in the sketch.

        Returns:
            Each sample's squared norm on this rank, in parts: [PROJECTIONS, tensors].
        """
        if len(parameters) != len(self._last):
            self._resize(len(parameters))
        last = self._last.to(parameters[0].device)
        gradients = [self._sampled_part(i, p.grad) for i, p in enumerate(parameters)]
        now = _sample(gradients, last, self.ignores_sharding)
        if any(penalties):
            decayed = [p if penalty else None for p, penalty in zip(parameters, penalties, strict=True)]
            weights = _sample(decayed, last, self.ignores_sharding)
            now.addcmul_(weights, _vector(penalties, now.device)[:, None])
        present = [p.grad is not None for p in parameters]
        if not all(present):  # optimizers skip these tensors, so their next gradient is paired with their last one
            now = torch.where(_vector(present, now.device)[:, None], now, last)
        signs = _signs(now.device)[step % WINDOW].expand_as(now)
        terms = torch.stack(Products(with_last=last, square=now, momentum_square=now, projection=signs)).mul_(now)
        if any(map(any, momenta)):
            betas = _vector([m if there else (1, 1) for m, there in zip(momenta, present, strict=True)], now.device)
            finite = now.nan_to_num(0, 0, 0)
            used, self._momentum = finite.addcmul(self._momentum.to(now) - finite, betas.to(now).T[:, :, None])
            Products(*terms).momentum_square.copy_(used.square())
        products = terms.view(len(terms), len(now), -1, PROJECTIONS).sum(2).mT
        self._pending.append(ObservedStep(products, present, step % WINDOW))
        self._last = now
        return Products(*products).square

    def _sampled_part(self, position: int, gradient: Tensor | None) -> Tensor | None:
        """Return the part of a gradient to sample from: all of it, unless only some rows are trained."""
        rows = self._trained_rows.get(position)
        if gradient is None or rows is None:
            return gradient
        shard = local(gradient)
        if not len(shard):
            return gradient
        rows = rows.clamp(max=len(shard) - 1)  # the rows of a loaded state may be those of another shard
        return shard[rows.to(shard.device, non_blocking=True)]

    def _find_trained_rows(self, parameters: Sequence[Tensor], has_missed: Tensor) -> None:
        """Sample only the rows with a gradient where the samples of 3, 7, 15, ... windows in a row were zero.

        That happens if a script trains only a few rows of a table, such as those of new tokens.
        """
        self._misses = (self._misses + 1) * has_missed
        # The search reads a whole gradient, so it backs off exponentially
        is_due = (self._misses > 1) & ((self._misses + 1).log2().frac() == 0)  # one less than a power of two
        for i in is_due.nonzero()[:, 0].tolist():
            gradient = local(parameters[i].grad)
            if gradient is not None and gradient.layout == torch.strided and gradient.numel() > SAMPLES:
                rows = gradient.reshape(len(gradient), -1).any(1).cpu().nonzero()[:, 0]
                if len(rows):
                    self._trained_rows[i] = rows[:: math.ceil(len(rows) / SAMPLED_ROWS)]

    @property
    def is_overdue(self) -> bool:
        """Whether `collect` was left out, because this learner skipped the update of that step."""
        return len(self._pending) > WINDOW

    def collect(self, parameters: Sequence[Tensor], betas: Sequence[float], momenta: Sequence[Momentum]) -> None:
        """Take the observed steps into the estimate. Collective among the ranks that share a sharded model.

        Args:
            parameters: As in `observe`.
            betas: For each parameter, the decay rate of A and B.
            momenta: As in `observe`.
        """
        rates = torch.tensor([(b, *m) for b, m in zip(betas, momenta, strict=True)], dtype=torch.float64, device="cpu")
        beta, update_beta, stored_beta = rates.T
        steps = self._pending
        self._pending = []
        parts = torch.stack([step.products.to(self._last.device).mT for step in steps]).mT.contiguous()
        parts = sum_over_shards(parts, parameters).to("cpu", torch.float64)  # [steps, 4, PROJECTIONS, tensors]
        has_gradient = torch.tensor([step.has_gradient for step in steps], device="cpu")
        usable = has_gradient & parts.isfinite().all(2).all(1)
        parts = parts.where(usable[:, None, None], 0)
        totals = parts.sum(2)
        for products, is_usable in zip(totals, usable, strict=True):
            self._stats = self._stats.updated(Products(*products), is_usable, beta, update_beta, stored_beta)
        self.sketch = _sketch(Products(*parts.unbind(1)).projection, has_gradient, [step.slot for step in steps])
        by_step = Products(*totals.unbind(1))
        with_last, square = torch.stack([by_step.with_last, by_step.square], 1).sum(0)
        self._sketch_signal = (with_last / square).nan_to_num(0).clamp(0, 1)
        self._find_trained_rows(parameters, usable.any(0) & (square == 0))

    def compare(self, own: Tensor, other: Tensor) -> None:
        """Take into the estimate how an own sketch agrees with a partner's of the same steps, which has any scale."""
        if own.shape == other.shape == self.sketch.shape:
            own_projections, own_usage = own.split(WINDOW * PROJECTIONS)
            other_projections, other_usage = other.to(own).split(WINDOW * PROJECTIONS)
            self._usage = self._usage.updated(own_usage, other_usage)
            self._partner_stats = self._partner_stats.updated(own_projections, other_projections, self._sketch_signal)

    def chance(self) -> Tensor:
        """Return for each tensor the probability that a partner has a gradient in a step in which this learner has one.

        It is 1 until a partner has lacked one. Then few observations are drawn towards this learner's own rate.
        """
        observed, used, used_alone = self._usage
        prior = used_alone.clamp(max=MAX_PRIOR_WEIGHT)
        return ((used - used_alone + prior * used / observed) / (used + prior)).nan_to_num(1.0)

    def estimate(self, parameters: Sequence[Tensor]) -> Estimate:
        stats = self._stats
        partners = self._partner_stats
        signal_fraction = (stats.signal_power / stats.gradient_power).nan_to_num(1.0).clamp(0, 1)
        # A signal that has grown lately is no shared noise
        excess = partners.product - partners.expected_product.maximum(signal_fraction * partners.gradient_power)
        is_significant = excess > MIN_STANDARD_ERRORS * partners.product_variance.sqrt()
        shared_noise = (excess / partners.gradient_power).where(is_significant, 0)
        kept_by_momentum = (stats.momentum_noise_power / stats.momentum_power).nan_to_num(1.0)
        noise = (1 - signal_fraction - shared_noise) * kept_by_momentum
        sampled = torch.tensor([min(SAMPLES, p.numel()) for p in parameters], device="cpu")
        mean_square = (stats.gradient_power / stats.total_weight / sampled).nan_to_num(0.0)
        return Estimate((1 - noise).clamp(0, 1), shared_noise, mean_square)

    def _resize(self, count: int) -> None:
        """Follow an optimizer that has gained or lost parameters at the end, as by `add_param_group`."""
        self._set_tensors(self.state_dict(), count)
        self._pending = []
        self._trained_rows = {}

    def state_dict(self) -> dict[str, Any]:
        return {
            "pending": [step.products for step in self._pending],
            "present": [step.has_gradient for step in self._pending],
            "places": [step.slot for step in self._pending],
            "last": self._last,
            "momentum": self._momentum,
            "sums": torch.stack(self._stats),
            "shared": torch.stack(self._partner_stats),
            "misses": self._misses[None],
            "trained_rows": [[i, rows] for i, rows in self._trained_rows.items()],
            "recent": self._sketch_signal[None],
            "uses": torch.stack(self._usage),
            "sketch": self.sketch,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._set_tensors(state, len(state["last"]))
        self._trained_rows = dict(state["trained_rows"])
        self._pending = list(map(ObservedStep, state["pending"], state["present"], state["places"], strict=False))


def _sketch(projections: Tensor, has_gradient: Tensor, slots: list[int]) -> Tensor:
    """Return the sketch of some steps.

    Args:
        projections: Of each step's sampled gradients, [steps, PROJECTIONS, tensors].
        has_gradient: Whether a tensor had a gradient, [steps, tensors].
        slots: The position of each step in the sketch.
    """
    last_step = {slot: step for step, slot in enumerate(slots)}  # an overdue `collect` has several steps for a slot
    slots = list(last_step)
    steps = list(last_step.values())
    window = projections.new_zeros(WINDOW, *projections.shape[1:])
    window[slots] = projections[steps]
    scale = window.abs().amax((0, 1))  # so that rounding the sketch loses neither the usage nor the projections
    usage = window.new_zeros(WINDOW, len(scale))
    usage[slots] = scale.where(scale > 0, 1) * (2 * has_gradient[steps] - 1)
    return torch.cat([window.flatten(0, 1), usage])


def _padded(t: Tensor, *shape: int) -> Tensor:
    """Return a copy that is cut, or padded with zeros, to a shape."""
    result = t.new_zeros(shape)
    common = tuple(slice(min(sizes)) for sizes in zip(t.shape, shape, strict=True))
    result[common] = t[common]
    return result


@lru_cache
def _signs(device: torch.device) -> Tensor:
    """Return the signs of a sketch's projections, [WINDOW, SAMPLES]. They are the same on all learners."""
    bits = torch.randint(2, (WINDOW, SAMPLES), generator=torch.Generator().manual_seed(0), device="cpu")
    return (2 * bits - 1).float().to(device, non_blocking=True)


@lru_cache(maxsize=SAMPLES)
def _zeros(dtype: torch.dtype, device: torch.device, count: int) -> Tensor:
    return torch.zeros(count, dtype=dtype, device=device)


def _vector(values: Sequence[Any], device: torch.device) -> Tensor:
    return torch.tensor(values, device="cpu").to(device, non_blocking=True)  # the host need not wait for a GPU


def _sample(tensors: Sequence[Tensor | None], like: Tensor, ignores_sharding: bool) -> Tensor:
    """Return a sample of each tensor, padded with zeros: [tensors, SAMPLES], with the dtype and device of `like`.

    The samples are strided views, so that a single concatenation gathers them, and not a kernel for each tensor.
    """
    dtype = next((t.dtype.to_real() for t in tensors if t is not None), like.dtype)
    device = like.device
    zeros = _zeros(dtype, device, SAMPLES)
    padded = []
    for t in tensors:
        if t is None:
            padded.append(zeros)
            continue
        if ignores_sharding and is_sharded(t):
            start, piece = _elements_in_shard(t)
            padded.append(zeros[:start])
        else:
            start = 0
            piece = _elements(t)
        padded.append(piece if piece.device == device else piece.to(device))
        end = start + piece.numel()
        if end < SAMPLES:
            padded.append(_zeros(dtype, device, SAMPLES - end))
    return torch.cat(padded).to(like.dtype).view(-1, SAMPLES)


def _elements_in_shard(t: Tensor) -> tuple[int, Tensor]:
    """Return how many of a whole tensor's `_elements` come before this rank's rows, and those that lie in them."""
    count, stride = _spacing(t.shape)
    offset = int(part_of(torch.empty(t.shape, device="meta"), t).storage_offset())
    before = min(count, math.ceil(offset / stride))
    return before, local(t).view(-1)[-offset % stride :: stride][: count - before]


def _elements(t: Tensor) -> Tensor:
    """Return up to SAMPLES elements from all over a tensor, the same ones at every call."""
    if hasattr(t, "to_local"):  # a DTensor
        t = t.to_local()
    count, stride = _spacing(t.shape)
    if t.layout != torch.strided:
        positions = torch.arange(count, device=t.device) * stride
        width = t.numel() // len(t)
        rows = t.to_sparse().index_select(0, positions // width).to_dense().view(count, width)
        return rows.gather(1, (positions % width)[:, None]).squeeze(1)
    if t.is_complex():
        t = t.real
    if t.is_contiguous() or t.is_contiguous(memory_format=torch.channels_last):
        return t.as_strided((count,), (stride,))
    return t.reshape(-1)[: count * stride : stride]


@lru_cache(maxsize=4096)
def _spacing(shape: torch.Size) -> tuple[int, int]:
    """Return the size and stride of a sample. A stride that shared a factor with a dimension would skip columns."""
    numel = shape.numel()
    stride = max(1, numel // SAMPLES)
    while math.gcd(stride, numel) > 1:
        stride -= 1
    return min(numel, SAMPLES), stride
