"""Measure the effective learning rate, noise strength and weight variance of the paper's Section 2.2.

With g the gradient of the whole training set at w_a, and g_a = n^-1 sum_j grad L_j(w_j) that of this step's batches:

    alpha_e   = alpha g_a . g / |g|^2                                      effective learning rate
    Delta     = |alpha g_a - alpha_e g|^2 = alpha^2 |g_a|^2 - alpha_e^2 |g|^2    noise strength (eq. 4)
    Delta_S   the same with all gradients taken at w_a: the noise that SSGD would have here
    Delta(2)  = alpha^2 |n^-1 sum_j [grad L_j(w_j) - grad L_j(w_a)]|^2      noise from different weights (eq. 5)
    sigma_w^2 = Tr C = n^-2 sum_j |w_j - w_a|^2                             weight variance

As in the paper, the step is that of plain SGD, alpha g_a, whatever the optimizer does (momentum, clipping, moments).

Two approximations of Delta(2), with H the Hessian of the whole training set at w_a, and H_j that of learner j's batch:

    Delta(2) ~ alpha^2 sum H_kl H_kl' C_ll' = alpha^2 n^-2 sum_j |H (w_j - w_a)|^2     the right side of eq. 5
    Delta(2) ~ alpha^2 |n^-1 sum_j H_j (w_j - w_a)|^2                                  first order in w_j - w_a

They differ because eq. 5 leaves out the products of two learners' deviations. Deviations add up to 0. So if all batches
have the same Hessian, these products cancel the squares: Delta(2) is then of higher order, and eq. 5 does not
approximate it.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from functools import reduce
from itertools import chain, islice

from torch import Tensor

from horovod_dpsgd.algorithms import Algorithm
from horovod_dpsgd.diagnostics.derivatives import Product, gradient, hessian_product, same_draws, twice_differentiable
from horovod_dpsgd.diagnostics.intervals import Mean, SampleMean, jackknife
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.pytorch.batches import Batch, count_samples, loss_divisors

Loss = Callable[[Batch], Tensor]
Numbers = dict[str, float]


def measure(
    algorithm: Algorithm,
    loss: Loss,
    parts: Sequence[Batch],
    train_shard: Iterable[Batch],
    lr: float,
    sampled: bool = False,
    hessian: bool = False,
) -> Numbers:
    """Measure all quantities above at this step, between begin_step and end_step. Collective.

    Weights, p.grad and the random state do not change. Dropout has the same masks at w_j, at w_a and in the step.

    Args:
        loss: Returns the model's mean loss on a batch.
        parts: This learner's batch of this step, in its micro-batches.
        train_shard: This learner's share of the training set, in batches.
        lr: The learning rate, alpha.
        sampled: The shares together are only a random sample of the training set. Quantities that depend on g are then
            estimates, with 95 % confidence intervals NAME_low and NAME_high. The intervals cover the choice of the
            sample, not that of the step's batch. A share should have `groups_per_learner` batches of equal size.
        hessian: Also measure both approximations of Delta(2). This takes n Hessian-vector products on every share,
            which is read n + 1 times.
    """
    learners = algorithm.learners
    parameters = algorithm.parameters

    def own_gradient(part: Batch) -> Tensor:
        return gradient(parameters, loss(part)).double()

    w_j = parameters.gather().double()
    g_j = _mean(algorithm, parts, own_gradient)
    g_a = learners.mean(g_j)
    with algorithm.averaged():
        if algorithm.codes_means:  # its rounding would be measured as noise
            parameters.scatter(learners.mean(w_j))
        w_a = parameters.gather().double()
        g_at_mean = learners.mean(_mean(algorithm, parts, own_gradient))
        loss_mean, gradient_mean = _loss_and_gradient(algorithm, loss, train_shard, sampled)

        def quantities(g: Mean) -> Numbers:
            alpha_e, delta = noise(g_a, g.vector, lr, g.square)
            return {
                "effective_lr": alpha_e,
                "noise": delta,
                "noise_ssgd": noise(g_at_mean, g.vector, lr, g.square)[1],
                "full_gradient_norm": math.sqrt(g.square) if g.square >= 0 else math.nan,
            }

        measured = _estimated(gradient_mean, quantities)
        measured |= _estimated(loss_mean, lambda mean: {"full_loss": float(mean.vector)})
        if hessian:
            own_product = _mean(algorithm, parts, lambda part: _hessian(algorithm, loss, part)(w_j - w_a).double())
            measured["noise_2_first_order"] = lr**2 * float(learners.mean(own_product).square().sum())
            measured |= _equation_5(algorithm, loss, train_shard, w_j - w_a, lr, sampled)
    deviation = learners.mean_of(float((w_j - w_a).square().sum()))
    squares = learners.mean_of(float(g_j.square().sum()))
    return measured | {
        "noise_2": lr**2 * float((g_a - g_at_mean).square().sum()),
        "weight_variance": deviation / learners.size,
        "consensus_distance": deviation**0.5,
        "gradient_diversity": diversity(squares, g_a, learners.size),
    }


def noise(g_a: Tensor, g: Tensor, lr: float, square: float | None = None) -> tuple[float, float]:
    """Return the effective learning rate alpha_e and the noise strength Delta (eq. 4), from flat gradients [numel].

    Both are NaN if |g|^2 is not positive: the projection on g is undefined, or the sample is too small to estimate it.

    Args:
        square: An estimate of |g|^2, if g is the gradient of a sample (see `intervals.Mean`).
    """
    g_square = float(g @ g)
    square = g_square if square is None else square
    if not square > 0:
        return math.nan, math.nan
    alpha_e = lr * float(g_a @ g) / square
    return alpha_e, float((lr * g_a - alpha_e * g).square().sum()) - alpha_e**2 * (g_square - square)


def diversity(mean_square: float, g_a: Tensor, size: int) -> float:
    """Return the gradient diversity sum_j |g_j|^2 / |sum_j g_j|^2 of n learners, from the means of |g_j|^2 and of g_j.

    This is Definition 1 of Yin et al. 2018, with learners' batches instead of samples. It is 1 / n if all gradients are
    equal, 1 if they are orthogonal, infinite if they cancel, and NaN if all are zero.
    """
    square = size * float(g_a.square().sum())
    if square == 0:
        return math.nan if mean_square == 0 else math.inf
    return mean_square / square


def _mean(algorithm: Algorithm, parts: Sequence[Batch], vector_of: Callable[[Batch], Tensor]) -> Tensor:
    """Return the mean over the samples of this step's batch, with the random numbers that the step will draw."""
    with same_draws(algorithm.parameters):
        shares = (vector_of(part) / divisor for part, divisor in zip(parts, loss_divisors(parts), strict=True))
        return reduce(Tensor.add_, shares)


def _estimated(mean: SampleMean, quantities: Callable[[Mean], Numbers]) -> Numbers:
    """Return the quantities that depend on a mean, with confidence intervals if it is the mean of a sample."""
    numbers = quantities(mean.gather())
    groups = [quantities(rest) for rest in mean.without_each_group()]
    return _with_intervals(numbers, groups, mean.learners) if mean.sampled else numbers


def _with_intervals(numbers: Numbers, groups: list[Numbers], learners: Learners) -> Numbers:
    """Add NAME_low and NAME_high. Collective.

    Args:
        groups: The same numbers without each of this learner's groups.
    """
    return numbers | jackknife(numbers, list(chain.from_iterable(learners.gather(groups))))


def _loss_and_gradient(
    algorithm: Algorithm, loss: Loss, train_shard: Iterable[Batch], sampled: bool
) -> tuple[SampleMean, SampleMean]:
    """Return the mean loss and gradient over the training set, at the model's current weights."""
    parameters = algorithm.parameters
    losses, gradients = (
        SampleMean(algorithm.learners, numel, parameters.device, sampled) for numel in (1, parameters.numel)
    )
    with same_draws(parameters):
        for batch in train_shard:
            value = loss(batch)
            gradients.add(gradient(parameters, value).double(), count_samples(batch))
            losses.add(value.detach().double(), count_samples(batch))
    return losses, gradients


def _equation_5(
    algorithm: Algorithm, loss: Loss, train_shard: Iterable[Batch], own_deviation: Tensor, lr: float, sampled: bool
) -> Numbers:
    """Return the right side of eq. 5. The model must be at w_a.

    Args:
        own_deviation: w_j - w_a of this learner j.
    """
    learners = algorithm.learners
    parameters = algorithm.parameters
    first, *more = islice(train_shard, 2)
    with same_draws(parameters):
        single = None if more else _hessian(algorithm, loss, first)  # the graph of one batch fits into memory
    squares = []  # |H (w_j - w_a)|^2 of each learner j: on all samples, then without each of this learner's groups
    for rank in range(learners.size):
        deviation = own_deviation.clone()
        learners.broadcast_(deviation, rank)
        product = SampleMean(learners, parameters.numel, parameters.device, sampled)
        with same_draws(parameters):
            for batch in train_shard:
                hessian = single or _hessian(algorithm, loss, batch)
                product.add(hessian(deviation).double(), count_samples(batch))
        squares.append([product.gather().square, *(rest.square for rest in product.without_each_group())])
    factor = lr**2 / learners.size**2
    numbers, *groups = ({"noise_2_hessian": factor * sum(of_learners)} for of_learners in zip(*squares, strict=True))
    return _with_intervals(numbers, groups, learners) if sampled else numbers


def _hessian(algorithm: Algorithm, loss: Loss, batch: Batch) -> Product:
    """Return v -> H v for the Hessian H of one batch, at the model's current weights."""
    with twice_differentiable():
        return hessian_product(algorithm.parameters, loss(batch))
