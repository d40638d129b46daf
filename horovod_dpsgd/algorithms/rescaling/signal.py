"""Estimate, for each tensor, the share of a learner's squared gradient that is signal and not sampling noise.

The noise of two batches is independent, so it cancels in the inner product of two successive gradients:

    p <- p + 0.2 (<g_t, g_t-1> - p)
    A <- beta A + p + 2 max(0, -p - e)        B <- beta B + <g_t, g_t>        r = A / B, between 0 and 1

e is the standard error of p. A product that is clearly negative belongs to a gradient that oscillates, which is signal
too. So the steps of a tensor that is becoming unstable get shorter, as they do under DDP. Estimates from Adam's first
moment miss this, and training collapses with them. |p| would count the noise of p as signal, and give too short steps.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import torch
from torch import Tensor, distributed

SAMPLES = 1024  # elements of each tensor
SMOOTHING = 0.2  # the weight of the newest inner product in p


class SignalShare:
    """The running estimate for a list of parameters. `observe` stays on their device; only `estimate` waits for it."""

    def __init__(self) -> None:
        self._last = torch.zeros(0, SAMPLES, dtype=torch.float32, device="cpu")  # the latest sample of each gradient
        self._pending: list[Tensor] = []  # for each step since `estimate`: <g_t, g_t-1> and <g_t, g_t>, [2, tensors]
        self._present: list[list[bool]] = []  # for the same steps: which tensors had a gradient
        self._sums = torch.zeros(7, 0, dtype=torch.float64, device="cpu")  # see `_updated`

    @torch.no_grad()
    def observe(self, parameters: Sequence[Tensor], penalties: Sequence[float]) -> None:
        """Sample the gradients. penalties: for each parameter, the L2 weight decay that the optimizer adds to them."""
        if len(parameters) != len(self._last):
            self._resize(len(parameters))
        last = self._last.to(parameters[0].device)
        now = _sample([p.grad for p in parameters], last)
        if any(penalties):
            weights = _sample([p if penalty else None for p, penalty in zip(parameters, penalties, strict=True)], last)
            now.addcmul_(weights, _vector(penalties, now.device)[:, None])
        present = [p.grad is not None for p in parameters]
        if not all(present):  # optimizers skip these tensors, so their next gradient is paired with their last one
            now = torch.where(_vector(present, now.device)[:, None], now, last)
        self._pending.append(torch.stack([last, now]).mul_(now).sum(2))
        self._present.append(present)
        self._last = now

    def estimate(self, parameters: Sequence[Tensor], betas: Sequence[float]) -> tuple[Tensor, Tensor]:
        """Return r and the mean square of a gradient's elements, each [tensors]. r is 1 where nothing is known.

        betas: for each parameter, the decay rate of A and B. Collective among the ranks that share a sharded model.
        """
        beta = torch.tensor(betas, dtype=torch.float64, device="cpu")
        pending = torch.stack([step.to(self._last.device) for step in self._pending])
        products = _sum_over_shards(pending, parameters).to("cpu", torch.float64)
        usable = torch.tensor(self._present, device="cpu") & products.isfinite().all(1)
        for (with_last, with_itself), is_usable in zip(products, usable, strict=True):
            self._sums = torch.where(is_usable, _updated(self._sums, with_last, with_itself, beta), self._sums)
        *_, signal, square, weight = self._sums
        self._pending, self._present = [], []
        sampled = torch.tensor([min(SAMPLES, p.numel()) for p in parameters], device="cpu")
        return (signal / square).nan_to_num(1.0).clamp(0, 1), (square / weight / sampled).nan_to_num(0.0)

    def _resize(self, count: int) -> None:
        """Follow an optimizer that has gained or lost parameters at the end, as by `add_param_group`."""
        more = count - len(self._last)
        self._last = torch.nn.functional.pad(self._last, (0, 0, 0, more))
        self._sums = torch.nn.functional.pad(self._sums, (0, more))
        self._pending, self._present = [], []

    def state_dict(self) -> dict[str, Any]:
        return {"last": self._last, "pending": self._pending, "present": self._present, "sums": self._sums}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._last, self._pending, self._present = state["last"], state["pending"], state["present"]
        self._sums = state["sums"].to(torch.float64)


def _updated(sums: Tensor, product: Tensor, square: Tensor, beta: Tensor) -> Tensor:
    """Return `sums`, [7, tensors], after a step with <g_t, g_t-1> = `product` and <g_t, g_t> = `square`.

    Its rows are the number of gradients seen, the last product, the variance of the products, p, A, B, and the sum of
    the weights in A and B.
    """
    count, previous, variance, p, a, b, weight = sums
    rate = count.reciprocal().clamp(min=SMOOTHING)  # a plain mean of the first few
    p = p.lerp(product, rate)
    variance = variance.lerp((product - previous).square() / 2, count.reciprocal().clamp(min=SMOOTHING / 2))
    error = (variance * rate / (2 - rate)).sqrt()
    signal = p + 2 * (-p - error).clamp(min=0)
    new = torch.stack([product, variance, p, beta * a + signal, beta * b + square, beta * weight + 1])
    return torch.cat([count[None] + 1, new.where(count > 0, 0)])  # the first gradient has none before it


def _vector(values: Sequence[float], device: torch.device) -> Tensor:
    return torch.tensor(values, device="cpu").to(device, non_blocking=True)  # the host need not wait for a GPU


def _sample(tensors: Sequence[Tensor | None], like: Tensor) -> Tensor:
    """Return a sample of each tensor, padded with zeros: [tensors, SAMPLES], with the dtype and device of `like`.

    The samples are strided views, so that a single concatenation gathers them, and not a kernel for each tensor.
    """
    pieces = [None if t is None else _elements(t).to(like.device) for t in tensors]
    zeros = next((piece for piece in pieces if piece is not None), like).new_zeros(SAMPLES)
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


def _sum_over_shards(products: Tensor, parameters: Sequence[Tensor]) -> Tensor:
    """Return the inner products, [..., tensors], of whole tensors, so that all shards of one get the same factor."""
    meshes = [getattr(p, "device_mesh", None) for p in parameters]
    for mesh in dict.fromkeys(mesh for mesh in meshes if mesh is not None):
        total = products.clone()
        for group in mesh.get_all_groups():
            distributed.all_reduce(total, group=group)
        products = torch.where(_vector([other == mesh for other in meshes], total.device), total, products)
    return products
