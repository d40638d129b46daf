"""Estimate, for each tensor, the share of a learner's squared gradient that is signal and not sampling noise.

The noise of two batches is independent, so it cancels in the inner product of two successive gradients:

    p <- p + 0.2 (<g_t, g_t-1> - p)
    A <- beta A + p + 2 max(0, -p - e)        B <- beta B + <g_t, g_t>        r = A / B, between 0 and 1

e is the standard error of p. A product that is clearly negative belongs to a gradient that oscillates, which is signal
too. So the steps of a tensor that is becoming unstable get shorter, as they do under DDP. Estimates from Adam's first
moment miss this, and training collapses with them. |p| would count the noise of p as signal, and give too short steps.

Two corrections follow. Noise that learners share, such as the task of a step, does not average out either. It shows in
the inner product with a partner's gradient of the same step, where that is clearly larger than <g_t, g_t-1>. And Lion,
Muon and LAMB normalize the momentum m = sum_k a_k g_t-k, in which the share of the noise is smaller:

    1 - r_m = (1 - r) sum_k a_k^2 |g_t-k|^2 / |m|^2
"""

import math
from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from horovod_dpsgd.algorithms.rescaling.optimizers import Momentum
from horovod_dpsgd.pytorch.dtensor import local, sum_over_shards

SAMPLES = 1024  # elements of each tensor
SMOOTHING = 0.2  # the weight of the newest inner product in p
WINDOW, PROJECTIONS = 10, 16  # a sketch has this many steps, and this many random projections of each step's sample
SIGNIFICANT = 2.5  # standard errors by which a partner's estimate must be larger
SKETCH_DECAY = 0.9  # from one comparison with a partner to the next
SAMPLED_ROWS = 32  # of a tensor in which the ordinary sample finds no gradient
PRIOR = 4  # observations: the most that the guess of independent learners weighs in `chance`


class SignalShare:
    """The running estimate for a list of parameters. `observe` stays on their device; only `collect` waits for it.

    sketch: projections of the gradients that were collected last, [WINDOW * PROJECTIONS, tensors]. WINDOW more rows
        are positive where a step had a gradient, negative where it had none, and zero if it was not observed.
    """

    def __init__(self) -> None:
        self._last = torch.zeros(0, SAMPLES, dtype=torch.float32, device="cpu")  # the latest sample of each gradient
        self._momentum = self._last.clone()  # of the samples
        # For each step since `collect`: <g_t, g_t-1>, |g_t|^2, |m_t|^2 and g_t with random signs, each summed in parts,
        # [4, PROJECTIONS, tensors]; which tensors had a gradient; the step's place in the sketch
        self._pending: list[tuple[Tensor, list[bool], int]] = []
        self._sums = torch.zeros(10, 0, dtype=torch.float64, device="cpu")  # see `_updated`
        self._shared = torch.zeros(4, 0, dtype=torch.float64, device="cpu")  # see `compare`
        self._recent = torch.zeros(1, 0, dtype=torch.float64, device="cpu")  # r in the steps of the sketch
        self._uses = torch.zeros(3, 0, dtype=torch.float64, device="cpu")  # see `chance`
        self.sketch = torch.zeros(WINDOW * (PROJECTIONS + 1), 0, dtype=torch.float64, device="cpu")
        self._misses = torch.zeros(1, 0, dtype=torch.float64, device="cpu")  # see `_find_trained_rows`
        self._trained_rows: dict[int, Tensor] = {}

    @torch.no_grad()
    def observe(
        self, parameters: Sequence[Tensor], penalties: Sequence[float], momenta: Sequence[Momentum], step: int
    ) -> Tensor:
        """Sample the gradients. Returns each sample's squared norm on this rank, in parts: [PROJECTIONS, tensors].

        penalties: for each parameter, the L2 weight decay that the optimizer adds to the gradient.
        """
        if len(parameters) != len(self._last):
            self._resize(len(parameters))
        last = self._last.to(parameters[0].device)
        now = _sample([self._sampled_part(i, p.grad) for i, p in enumerate(parameters)], last)
        if any(penalties):
            weights = _sample([p if penalty else None for p, penalty in zip(parameters, penalties, strict=True)], last)
            now.addcmul_(weights, _vector(penalties, now.device)[:, None])
        present = [p.grad is not None for p in parameters]
        if not all(present):  # optimizers skip these tensors, so their next gradient is paired with their last one
            now = torch.where(_vector(present, now.device)[:, None], now, last)
        terms = torch.stack([last, now, now, _signs(now.device)[step % WINDOW].expand_as(now)]).mul_(now)
        if any(map(any, momenta)):
            betas = _vector([m if there else (1, 1) for m, there in zip(momenta, present, strict=True)], now.device)
            finite = now.nan_to_num(0, 0, 0)
            used, self._momentum = finite.addcmul(self._momentum.to(now) - finite, betas.to(now).T[:, :, None])
            terms[2] = used.square()
        self._pending.append((terms.view(4, len(now), -1, PROJECTIONS).sum(2).mT, present, step % WINDOW))
        self._last = now
        return self._pending[-1][0][1]

    def _sampled_part(self, position: int, gradient: Tensor | None) -> Tensor | None:
        rows = self._trained_rows.get(position)
        if gradient is None or rows is None or not len(part := local(gradient)):
            return gradient
        # The rows of a loaded state may be those of another shard
        return part[rows.clamp(max=len(part) - 1).to(part.device, non_blocking=True)]

    def _find_trained_rows(self, parameters: Sequence[Tensor], has_missed: Tensor) -> None:
        """Sample only the rows with a gradient where the samples of 3, 7, 15, ... windows in a row were zero.

        That happens if a script trains only a few rows of a table, such as those of new tokens.
        """
        self._misses = (self._misses + 1) * has_missed
        # The search reads a whole gradient, so it backs off exponentially
        is_due = (self._misses[0] > 1) & ((self._misses[0] + 1).log2().frac() == 0)  # one less than a power of two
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

        betas: for each parameter, the decay rate of A and B.
        """
        rates = torch.tensor([(b, *m) for b, m in zip(betas, momenta, strict=True)], dtype=torch.float64, device="cpu")
        (steps, present, places), self._pending = zip(*self._pending, strict=True), []
        pending = torch.stack([step.to(self._last.device).mT for step in steps]).mT.contiguous()
        products = sum_over_shards(pending, parameters).to("cpu", torch.float64)
        usable = torch.tensor(present, device="cpu") & products.isfinite().all(2).all(1)
        sketch = torch.zeros_like(self.sketch)
        for rows, is_usable, place in zip(products, usable, places, strict=True):
            self._sums = torch.where(is_usable, _updated(self._sums, *rows[:3].sum(1), *rates.T), self._sums)
            sketch.split(PROJECTIONS)[place].copy_(rows[3].where(is_usable, 0))
        scale = sketch.abs().amax(0)  # so that rounding the sketch loses neither these rows nor the others
        for has_gradient, place in zip(torch.tensor(present, device="cpu"), places, strict=True):
            sketch[place - WINDOW] = scale.where(scale > 0, 1) * (2 * has_gradient - 1)
        with_last, with_itself = products[:, :2].sum(2).where(usable[:, None], 0).sum(0, keepdim=True).unbind(1)
        self.sketch, self._recent = sketch, (with_last / with_itself).nan_to_num(0).clamp(0, 1)
        self._find_trained_rows(parameters, usable.any(0) & (with_itself == 0))

    def compare(self, own: Tensor, other: Tensor) -> None:
        """Take into the estimate how an own sketch agrees with a partner's of the same steps, which has any scale."""
        if own.shape == other.shape == self.sketch.shape:
            (own, here), (other, there) = (t.to(own).split(WINDOW * PROJECTIONS) for t in (own, other))
            counts = torch.stack([here != 0, here > 0, (here > 0) & (there < 0)]) & (there != 0)
            self._uses = counts.sum(1) + self._uses * SKETCH_DECAY
            products = (own * other * own.norm(dim=0) / other.norm(dim=0)).nan_to_num(0)
            power = own.square().sum(0) * other.any(0)
            new = torch.stack([products.sum(0), self._recent[0] * power, power, products.square().sum(0)])
            self._shared = new + self._shared * SKETCH_DECAY ** own.new_tensor([1, 1, 1, 2])[:, None]

    def chance(self) -> Tensor:
        """Return for each tensor the probability that a partner has a gradient in a step in which this learner has one.

        It is 1 until a partner has lacked one. Then few observations are drawn towards this learner's own rate.
        """
        steps, used, used_alone = self._uses
        prior = used_alone.clamp(max=PRIOR)
        return ((used - used_alone + prior * used / steps) / (used + prior)).nan_to_num(1.0)

    def estimate(self, parameters: Sequence[Tensor]) -> tuple[Tensor, Tensor, Tensor]:
        """Return for each tensor r_m, the part of r that only a partner shows, and the mean square of the gradient.

        r_m is 1 where nothing is known.
        """
        signal, square, weight, _, white, normalized = self._sums[4:]
        own = (signal / square).nan_to_num(1.0).clamp(0, 1)
        product, expected, power, variance = self._shared
        excess = product - expected.maximum(own * power)  # a signal that has grown lately is no shared noise
        shared = (excess / power).where(excess > SIGNIFICANT * variance.sqrt(), 0)
        noise = (1 - own - shared) * (white / normalized).nan_to_num(1.0)
        sampled = torch.tensor([min(SAMPLES, p.numel()) for p in parameters], device="cpu")
        return (1 - noise).clamp(0, 1), shared, (square / weight / sampled).nan_to_num(0.0)

    def _resize(self, count: int) -> None:
        """Follow an optimizer that has gained or lost parameters at the end, as by `add_param_group`."""
        self._last, self._momentum = (_padded(t, count, SAMPLES) for t in (self._last, self._momentum))
        self._sums, self._shared, self._recent, self._uses, self.sketch = (
            _padded(t, len(t), count) for t in (self._sums, self._shared, self._recent, self._uses, self.sketch)
        )
        self._pending, self._misses, self._trained_rows = [], _padded(self._misses, 1, count), {}

    def state_dict(self) -> dict[str, Any]:
        lists = {key: [step[i] for step in self._pending] for i, key in enumerate(("pending", "present", "places"))}
        tensors = {"last": self._last, "momentum": self._momentum, "sums": self._sums, "shared": self._shared}
        rows = {"misses": self._misses, "trained_rows": [[i, rows] for i, rows in self._trained_rows.items()]}
        return lists | tensors | rows | {"recent": self._recent, "uses": self._uses, "sketch": self.sketch}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of `state_dict`. What earlier versions did not save starts at zero."""
        count = len(state["last"])
        self._resize(count)
        self._last, self._momentum = state["last"], state.get("momentum", self._momentum)
        zeros = dict(sums=self._sums, shared=self._shared, recent=self._recent, uses=self._uses, sketch=self.sketch)
        self._sums, self._shared, self._recent, self._uses, self.sketch = (
            _padded(state.get(key, zero).to(zero), *zero.shape) for key, zero in zeros.items()
        )
        self._misses, self._trained_rows = state.get("misses", self._misses), dict(state.get("trained_rows", ()))
        # The steps of version 0.2.0 have only <g_t, g_t-1> and |g_t|^2, and these in one part
        steps = [t if t.dim() == 3 else _padded(t[[0, 1, 1], None], 4, PROJECTIONS, count) for t in state["pending"]]
        self._pending = list(zip(steps, state["present"], state.get("places", [0] * len(steps)), strict=True))


def _updated(
    sums: Tensor, product: Tensor, square: Tensor, normalized: Tensor, beta: Tensor, used: Tensor, kept: Tensor
) -> Tensor:
    """Return `sums`, [10, tensors], after a step with these <g_t, g_t-1>, |g_t|^2 and |m_t|^2.

    Its rows are the number of gradients seen, the last product, the variance of the products, p, A, B, the sum of the
    weights in A and B, sum_k a_k^2 |g_t-k|^2 of the stored momentum, and the sums of the two sides of r_m's fraction.
    used, kept: the `Momentum`.
    """
    count, previous, variance, p, a, b, weight, stored, white, total = sums
    rate = count.reciprocal().clamp(min=SMOOTHING)  # a plain mean of the first few
    p = p.lerp(product, rate)
    variance = variance.lerp((product - previous).square() / 2, count.reciprocal().clamp(min=SMOOTHING / 2))
    error = (variance * rate / (2 - rate)).sqrt()
    signal = p + 2 * (-p - error).clamp(min=0)
    new = torch.stack([product, variance, p, beta * a + signal, beta * b + square, beta * weight + 1])
    now, stored = [c.square() * stored + (1 - c).square() * square for c in (used, kept)]
    of_momentum = torch.stack([stored, beta * white + now, beta * total + normalized])
    return torch.cat([count[None] + 1, new.where(count > 0, 0), of_momentum])  # the first gradient has none before it


def _padded(t: Tensor, *shape: int) -> Tensor:
    return functional.pad(t, [pad for axis in reversed(range(t.dim())) for pad in (0, shape[axis] - t.shape[axis])])


@lru_cache
def _signs(device: torch.device) -> Tensor:
    """Return the signs of a sketch's projections, [WINDOW, SAMPLES]. They are the same on all learners."""
    bits = torch.randint(2, (WINDOW, SAMPLES), generator=torch.Generator().manual_seed(0), device="cpu")
    return (2 * bits - 1).float().to(device, non_blocking=True)


@lru_cache
def _zeros(dtype: torch.dtype, device: torch.device) -> Tensor:
    return torch.zeros(SAMPLES, dtype=dtype, device=device)


def _vector(values: Sequence[Any], device: torch.device) -> Tensor:
    return torch.tensor(values, device="cpu").to(device, non_blocking=True)  # the host need not wait for a GPU


def _sample(tensors: Sequence[Tensor | None], like: Tensor) -> Tensor:
    """Return a sample of each tensor, padded with zeros: [tensors, SAMPLES], with the dtype and device of `like`.

    The samples are strided views, so that a single concatenation gathers them, and not a kernel for each tensor.
    """
    pieces = [None if t is None else _elements(t).to(like.device) for t in tensors]
    zeros = _zeros(next((piece for piece in pieces if piece is not None), like).dtype, like.device)
    padded = []
    for piece in pieces:
        if piece is None:
            padded.append(zeros)
        else:
            padded += [piece] if piece.numel() == SAMPLES else [piece, zeros[piece.numel() :]]
    return torch.cat(padded).to(like.dtype).view(-1, SAMPLES)


def _elements(t: Tensor) -> Tensor:
    """Return up to SAMPLES elements from all over a tensor, the same ones at every call."""
    if hasattr(t, "to_local"):  # a DTensor
        t = t.to_local()
    count, stride = _spacing(t.shape)
    if t.layout != torch.strided:
        positions, width = torch.arange(count, device=t.device) * stride, t.numel() // len(t)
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
