"""Keep the running statistics behind the formulas of `signal`. Each field is a vector with an entry for each tensor.

State dicts hold the fields stacked, so their order is part of the checkpoint format.
"""

from typing import NamedTuple

import torch
from torch import Tensor

SMOOTHING = 0.2  # the weight of the newest inner product in p
SKETCH_DECAY = 0.9  # from one comparison with a partner to the next


class Products(NamedTuple):
    """What is measured of a step's sampled gradient g_t and momentum m_t."""

    with_last: Tensor  # <g_t, g_t-1>
    square: Tensor  # |g_t|^2
    momentum_square: Tensor  # |m_t|^2
    projection: Tensor  # <g_t, random signs>


class GradientStats(NamedTuple):
    """What a learner knows from its own gradients. The powers are sums that decay by beta in each step."""

    gradients: Tensor  # how many were seen
    last_product: Tensor  # <g_t, g_t-1>
    product_variance: Tensor
    mean_product: Tensor  # p
    signal_power: Tensor  # A
    gradient_power: Tensor  # B
    total_weight: Tensor  # of the steps in A and B
    stored_noise: Tensor  # sum_k a_k^2 |g_t-k|^2 of the stored momentum: its squared norm if all were noise
    momentum_noise_power: Tensor  # the numerator in the formula for r_m
    momentum_power: Tensor  # its denominator

    def updated(
        self, step: Products, is_usable: Tensor, beta: Tensor, update_beta: Tensor, stored_beta: Tensor
    ) -> GradientStats:
        """Return the statistics with one more step.

        Args:
            step: What was measured in it.
            is_usable: Whether each tensor had a finite gradient. The others keep their statistics.
            beta: The decay rate of the powers.
            update_beta: As in `Momentum`.
            stored_beta: As in `Momentum`.
        """
        plain_rate = self.gradients.reciprocal()  # gives a plain mean of the first few
        rate = plain_rate.clamp(min=SMOOTHING)
        mean = self.mean_product.lerp(step.with_last, rate)
        change = step.with_last - self.last_product
        variance = self.product_variance.lerp(change.square() / 2, plain_rate.clamp(min=SMOOTHING / 2))
        standard_error = (variance * rate / (2 - rate)).sqrt()
        signal = mean + 2 * (-mean - standard_error).clamp(min=0)
        noise = update_beta.square() * self.stored_noise + (1 - update_beta).square() * step.square
        stored_noise = stored_beta.square() * self.stored_noise + (1 - stored_beta).square() * step.square
        is_paired = is_usable & (self.gradients > 0)  # the first gradient has none before it
        return GradientStats(
            gradients=self.gradients + is_usable,
            last_product=step.with_last.where(is_paired, self.last_product),
            product_variance=variance.where(is_paired, self.product_variance),
            mean_product=mean.where(is_paired, self.mean_product),
            signal_power=(beta * self.signal_power + signal).where(is_paired, self.signal_power),
            gradient_power=(beta * self.gradient_power + step.square).where(is_paired, self.gradient_power),
            total_weight=(beta * self.total_weight + 1).where(is_paired, self.total_weight),
            stored_noise=stored_noise.where(is_usable, self.stored_noise),
            momentum_noise_power=(beta * self.momentum_noise_power + noise).where(is_usable, self.momentum_noise_power),
            momentum_power=(beta * self.momentum_power + step.momentum_square).where(is_usable, self.momentum_power),
        )


class PartnerStats(NamedTuple):
    """How a learner's gradients agree with its partners' gradients of the same steps."""

    product: Tensor  # their inner product
    expected_product: Tensor  # the same if they shared only the signal
    gradient_power: Tensor
    product_variance: Tensor

    def updated(self, own: Tensor, other: Tensor, signal_fraction: Tensor) -> PartnerStats:
        """Return the statistics with one more comparison.

        Args:
            own: The projections of this learner's sketch.
            other: Those of the partner's, which may have any scale.
            signal_fraction: r in their steps.
        """
        products = (own * other * own.norm(dim=0) / other.norm(dim=0)).nan_to_num(0)
        power = own.square().sum(0) * other.any(0)
        return PartnerStats(
            product=SKETCH_DECAY * self.product + products.sum(0),
            expected_product=SKETCH_DECAY * self.expected_product + signal_fraction * power,
            gradient_power=SKETCH_DECAY * self.gradient_power + power,
            product_variance=SKETCH_DECAY**2 * self.product_variance + products.square().sum(0),
        )


class UsageCounts(NamedTuple):
    """In how many steps a learner and its partners had a gradient."""

    observed: Tensor  # by both
    used: Tensor  # this learner had a gradient
    used_alone: Tensor  # and its partner had none

    def updated(self, own: Tensor, other: Tensor) -> UsageCounts:
        """Add the usage of two sketches."""
        steps = UsageCounts(observed=own != 0, used=own > 0, used_alone=(own > 0) & (other < 0))
        observed_by_both = torch.stack(steps) & (other != 0)
        counts = SKETCH_DECAY * torch.stack(self) + observed_by_both.sum(1)
        return UsageCounts(*counts)
