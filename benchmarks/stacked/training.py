"""Training of stacked networks: one call computes all gradients, and matrix products take the place of messages.

The weights W [n, numel] of a run's n learners are a single parameter of the recipe's optimizer, whose update is U:

SSGD, SSGD*   W <- W + U(mean_j g_j)     all rows stay equal
DPSGD         W <- T W + U(g)            T [n, n]: the step's mixing matrix
              W <- T (W + U(g))          mix_after_update
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial

import torch
from torch import Tensor, nn
from tqdm import tqdm

from benchmarks.stacked.learners import RescaledLearners
from benchmarks.stacked.networks import Networks
from horovod_dpsgd import mixing, topology
from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.training import Batch, Recipe, Task
from horovod_dpsgd.training.from_recipe import make_optimizer, make_schedule, make_settings
from horovod_dpsgd.training.task import Part, Sampler

Compute = Callable[[Batch], tuple[Tensor, Tensor]]  # losses [R] and gradients [R, n, numel]
ALGORITHMS = ("ssgd", "ssgd-star", "dpsgd")
BY_MATRICES = ("local_steps", "mixing_strength", "mix_after_update")  # all other ways of averaging are refused
EAGER_STEPS = 2  # before a step is captured, as libraries initialize themselves in the first steps
CLIP_EPSILON = 1e-6  # torch.nn.utils.clip_grad_norm_'s
# Recipe keys in which runs of one stack may differ.
PER_RUN_KEYS = {
    *mixing.DEFAULTS, "algo", "topology", "noise_std", "mix_moments", "mixing_strength_end", "optimizer", "nesterov",
    "lr", "base_lr", "momentum", "weight_decay", "betas", "clip_norm", "seed", "warmup", "warmup_epochs", "warmup_from",
    "decay", "decay_epochs", "decay_gamma", "rescale_updates",
}  # fmt: skip


def check(recipe: Recipe, learners: int) -> None:
    """Raise RecipeError for a recipe that stacked networks do not support."""
    recipe.check_learners(learners)
    if recipe.algo not in ALGORITHMS:
        raise RecipeError(f"algo {recipe.algo}: stacked networks support {', '.join(ALGORITHMS)}")
    if recipe.algo == "dpsgd" and recipe.topology == topology.Hierarchical.name:
        raise RecipeError("stacked networks have no hosts, so topology hierarchical would be the same as complete")
    unsupported = {
        **{key: key not in BY_MATRICES for key in recipe.mixing.used()},
        **{key: getattr(recipe, key) for key in ("power_sgd_rank", "exempt_vectors", "compile")},
        "accumulate": recipe.accumulate != 1,
        "ranks_per_learner": recipe.ranks_per_learner not in (None, 1),  # --learners gives the same result
        "optimizer lamb": recipe.optimizer == "lamb",  # it needs the norm of each layer
        "mix_moments with mix_after_update": recipe.mix_after_update and recipe.mix_moments,
    }
    if used := [name for name, is_used in unsupported.items() if is_used]:
        raise RecipeError(f"stacked networks do not support {', '.join(used)}")


class StackedRun:
    """A run whose learners' weights [n, numel] are a part of a stack, and its results so far.

    train_losses: mean over learners, for each step. heldout_losses, heldout_errors (percent): of the mean weights, by
    the number of steps done. consensus: root mean square distance of the learners from their mean, after those steps.
    """

    def __init__(self, recipe: Recipe, weights: Tensor, samples: int, networks: Networks) -> None:
        self.recipe = recipe
        self.weights = nn.Parameter(weights)  # shares its memory with the stack
        self.optimizer = make_optimizer(recipe, nn.ParameterList([self.weights]))
        self.schedule = make_schedule(recipe, samples)
        settings = make_settings(recipe, samples, len(weights), range(len(weights)))
        self.topology = settings.topology if recipe.algo == "dpsgd" else None
        self._networks = networks
        self._rescaled: RescaledLearners | None = None  # they take the place of `optimizer`
        if self.topology and recipe.rescale_updates:
            self._rescaled = RescaledLearners(
                weights,
                lambda row: networks.named(row).values(),
                partial(make_optimizer, recipe),
                self.topology,
                adjusts_moments=not recipe.mix_moments,
            )
        self.train_losses: list[float] = []
        self.heldout_losses: dict[int, float] = {}
        self.heldout_errors: dict[int, float] = {}
        self.consensus: dict[int, float] = {}

    @torch.no_grad()
    def update(self, step: int, gradients: Tensor) -> None:
        if self.topology is None:
            gradients[:] = gradients.mean(0)
        if self.recipe.clip_norm:
            gradients *= (self.recipe.clip_norm / (gradients.norm(dim=1, keepdim=True) + CLIP_EPSILON)).clamp(max=1)
        if not self.recipe.mix_after_update:
            self._mix(step)
        if self._rescaled:
            self._rescaled.update(step, gradients, self.schedule(step))
        else:
            self.weights.grad = gradients
            self.optimizer.param_groups[0]["lr"] = self.schedule(step)
            self.optimizer.step()
            self.weights.grad = None
        if self.recipe.mix_after_update:
            self._mix(step)

    def _mix(self, step: int) -> None:
        if self.topology is None:
            return
        matrix = torch.from_numpy(self.topology.matrix(step)).to(self.weights)
        state = self.optimizer.state[self.weights].values() if self.recipe.mix_moments else []
        precision = torch.get_float32_matmul_precision()
        torch.set_float32_matmul_precision("highest")  # TF32 would round the weights
        for rows in (self.weights, *(moments for moments in state if moments.dim())):
            rows.copy_(matrix @ rows)
        if self._rescaled and self.recipe.mix_moments:
            self._rescaled.mix_moments(matrix)
        torch.set_float32_matmul_precision(precision)

    @torch.no_grad()
    def evaluate(self, done: int) -> None:
        mean = self.weights.mean(0)
        self.heldout_losses[done], self.heldout_errors[done] = self._networks.heldout(mean)
        self.consensus[done] = float((self.weights - mean).square().sum(1).mean().sqrt())


def train(recipes: Sequence[Recipe], task: Task, learners: int) -> list[StackedRun]:
    """Train R runs in one stack, step by step together. Their recipes differ only in the keys of `PER_RUN_KEYS`."""
    first = recipes[0]
    networks = Networks(task, first.device)
    weights = torch.stack([networks.initial(recipe.seed).repeat(learners, 1) for recipe in recipes])
    runs = [StackedRun(recipe, rows, task.samples, networks) for recipe, rows in zip(recipes, weights, strict=True)]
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
    first, seeds = recipes[0], sorted({recipe.seed for recipe in recipes})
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
