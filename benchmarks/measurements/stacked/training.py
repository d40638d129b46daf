"""Training of stacked networks: one call computes all gradients, and matrix products take the place of messages."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor
from tqdm import tqdm

from benchmarks.measurements.stacked.learners import SimulatedLearners
from benchmarks.measurements.stacked.networks import Networks
from horovod_dpsgd import mixing, topology
from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.training import Batch, Recipe, Task
from horovod_dpsgd.training.config.from_recipe import make_optimizer, make_schedule, make_settings
from horovod_dpsgd.training.task import Part, Sampler

Compute = Callable[[Batch], tuple[Tensor, Tensor]]  # losses [R] and gradients [R, n, numel]
ALGORITHMS = ("ssgd", "ssgd-star", "dpsgd")
EAGER_STEPS = 2  # before a step is captured, as libraries initialize themselves in the first steps
# Recipe keys in which runs of one stack may differ.
PER_RUN_KEYS = {
    *mixing.DEFAULTS, "algo", "topology", "noise_std", "mix_moments", "mixing_strength_end", "optimizer", "nesterov",
    "lr", "base_lr", "momentum", "weight_decay", "betas", "clip_norm", "seed", "warmup", "warmup_epochs", "warmup_from",
    "decay", "decay_epochs", "decay_gamma", "rescale_updates", "slow_momentum", "damp_gradients", "scale_clipping",
}  # fmt: skip


def check(recipe: Recipe, learners: int, hosts: int | None = None) -> None:
    """Raise RecipeError for a recipe that stacked networks do not support."""
    recipe.check_learners(learners)
    if recipe.algo not in ALGORITHMS:
        raise RecipeError(f"algo {recipe.algo}: stacked networks support {', '.join(ALGORITHMS)}")
    if recipe.algo == "dpsgd" and recipe.topology == topology.Hierarchical.name and hosts is None:
        raise RecipeError("without --hosts, topology hierarchical would be the same as complete")
    if hosts and learners % hosts:
        raise RecipeError(f"--hosts {hosts} does not divide the {learners} learners")
    unsupported = {
        "compression bfloat16": recipe.compression == "bfloat16",
        **{key: getattr(recipe, key) for key in ("mixing_delay", "power_sgd_rank", "exempt_vectors", "compile")},
        "accumulate": recipe.accumulate != 1,
        "ranks_per_learner": recipe.ranks_per_learner not in (None, 1),  # --learners gives the same result
        "optimizer lamb": recipe.optimizer == "lamb",  # it needs the norm of each layer
        "mix_moments with mix_after_update": recipe.mix_after_update and recipe.mix_moments,
    }
    used = [name for name, is_used in unsupported.items() if is_used]
    if used:
        raise RecipeError(f"stacked networks do not support {', '.join(used)}")


class StackedRun:
    """A run whose learners' weights [n, numel] are a part of a stack, and its results so far.

    Attributes:
        train_losses: Mean over learners, for each step.
        heldout_losses, heldout_errors: The losses, and the errors in percent, of the mean weights, by the number of
            steps done.
        consensus: Root mean square distance of the learners from their mean, after those steps.
    """

    def __init__(self, recipe: Recipe, weights: Tensor, samples: int, networks: Networks, hosts: int = 1) -> None:
        self.recipe = recipe
        self.weights = weights
        self._networks = networks
        self.schedule = make_schedule(recipe, samples)
        node_of = [rank * hosts // len(weights) for rank in range(len(weights))]
        settings = make_settings(recipe, samples, len(weights), node_of)
        self.learners = SimulatedLearners(
            weights,
            lambda row: networks.named(row).values(),
            partial(make_optimizer, recipe),
            settings if recipe.algo == "dpsgd" else replace(settings, topology=None),
        )
        self.train_losses: list[float] = []
        self.heldout_losses: dict[int, float] = {}
        self.heldout_errors: dict[int, float] = {}
        self.consensus: dict[int, float] = {}

    def update(self, step: int, gradients: Tensor) -> None:
        self.learners.step(step, gradients, self.schedule(step))

    @torch.no_grad()
    def evaluate(self, done: int) -> None:
        mean = self.weights.mean(0)
        self.heldout_losses[done], self.heldout_errors[done] = self._networks.heldout(mean)
        self.consensus[done] = float((self.weights - mean).square().sum(1).mean().sqrt())


def train(recipes: Sequence[Recipe], task: Task, learners: int, hosts: int = 1) -> list[StackedRun]:
    """Train R runs in one stack, step by step together. Their recipes differ only in the keys of `PER_RUN_KEYS`."""
    first = recipes[0]
    networks = Networks(task, first.device)
    weights = torch.stack([networks.initial(recipe.seed).repeat(learners, 1) for recipe in recipes])
    runs = [
        StackedRun(recipe, rows, task.samples, networks, hosts) for recipe, rows in zip(recipes, weights, strict=True)
    ]
    noise = torch.tensor([recipe.noise_std for recipe in recipes], device=first.device).view(-1, 1, 1)

    def losses_and_gradients(batch: Batch) -> tuple[Tensor, Tensor]:
        at = weights + noise * torch.randn_like(weights) if any(recipe.noise_std for recipe in recipes) else weights
        at = at.detach().requires_grad_()
        with torch.autocast(first.device, torch.bfloat16, enabled=first.amp):
            losses = networks.losses(at.flatten(0, 1), batch)
        return losses.detach().view(-1, learners).mean(1), torch.autograd.grad(losses.sum(), at)[0]

    compute: Compute = losses_and_gradients
    steps = first.total_steps(task.samples)
    for step, batch in enumerate(tqdm(_batches(recipes, task, learners, steps), total=steps)):
        if step == EAGER_STEPS and first.device == "cuda":
            compute = _captured(compute, batch)
        losses, gradients = compute(batch)
        for run, loss, of_run in zip(runs, losses.tolist(), gradients, strict=True):
            run.train_losses.append(loss)
            run.update(step, of_run)
            if step + 1 == steps or (first.eval_every and (step + 1) % first.eval_every == 0):
                run.evaluate(step + 1)
    return runs


def _batches(recipes: Sequence[Recipe], task: Task, learners: int, steps: int) -> Iterator[Batch]:
    """Yield the batches of each step, as tensors [R n, B, ...]. Those of a seed are made once."""
    first = recipes[0]
    seeds = sorted({recipe.seed for recipe in recipes})
    seed_of = torch.tensor([seeds.index(recipe.seed) for recipe in recipes], device=first.device)
    parts = [Part(step, part) for step in range(steps) for part in range(learners)]
    samplers = [Sampler(task.samples, first.batch_size, learners, seed, task.order) for seed in seeds]
    streams = [task.train_batches(map(sampler.indices, parts)) for sampler in samplers]
    for _ in range(steps):
        batches = [next(stream) for stream in streams for _ in range(learners)]
        of_seeds = (torch.stack(group).unflatten(0, (len(seeds), -1)) for group in zip(*batches, strict=True))
        yield tuple(tensor.to(first.device)[seed_of].flatten(0, 1) for tensor in of_seeds)


def _captured(compute: Compute, inputs: Batch) -> Compute:
    """Return `compute` as a CUDA graph: a small network's thousands of kernels take longer to launch than to run."""
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        outputs = compute(inputs)

    def replay(batch: Batch) -> tuple[Tensor, Tensor]:
        for place, tensor in zip(inputs, batch, strict=True):  # a graph is bound to memory addresses
            place.copy_(tensor)
        graph.replay()
        return outputs

    return replay
