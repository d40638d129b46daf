"""Make what a recipe describes: its schedule, its optimizer and its algorithm."""

from collections.abc import Sequence
from dataclasses import replace

import torch

from horovod_dpsgd import algorithms, topology
from horovod_dpsgd.algorithms import Settings
from horovod_dpsgd.algorithms.dpsgd import DPSGD
from horovod_dpsgd.algorithms.learner.multi_rank import Replicated
from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.job import subgroups
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.lamb import LAMB, without_adaptation
from horovod_dpsgd.training import schedules
from horovod_dpsgd.training.config.recipe import Recipe


def make_schedule(recipe: Recipe, samples: int) -> schedules.Schedule:
    """Return the learning rate as a function of the step."""
    warmup = recipe.warmup_steps(samples)
    milestones = [round(epoch * recipe.steps_per_epoch(samples)) for epoch in recipe.decay_epochs]
    match recipe.decay:
        case "steps":
            after = schedules.step_decay(recipe.lr, milestones, recipe.decay_gamma)
        case "exponential":
            every = recipe.steps_per_epoch(samples)
            after = schedules.exponential_decay(recipe.lr, milestones[0], every, recipe.decay_gamma)
        case "cosine":
            after = schedules.cosine_decay(recipe.lr, warmup, recipe.total_steps(samples))
        case _:
            after = schedules.constant(recipe.lr)
    return schedules.linear_warmup(after, warmup, recipe.warmup_from)


def autocast(recipe: Recipe) -> torch.autocast:
    """Return the context of a forward pass in training."""
    # Autocast's cache would keep a copy of every layer that FSDP2 has gathered and freed again.
    caches = torch.is_autocast_cache_enabled() and not recipe.shard_model
    return torch.autocast(recipe.device, torch.bfloat16, enabled=recipe.amp, cache_enabled=caches)


def members(recipe: Recipe, node_of: Sequence[int]) -> list[list[int]]:
    """Return the ranks of each learner. Raises RecipeError if they cannot be divided equally."""
    ranks_per_learner = recipe.ranks_per_learner
    if ranks_per_learner is None and recipe.shard_model:
        ranks_per_learner = "host"
    try:
        return subgroups.members(node_of, ranks_per_learner)
    except ValueError as error:
        raise RecipeError(str(error)) from error


def make_algorithm(recipe: Recipe, samples: int, model: torch.nn.Module, learners: Learners) -> algorithms.Algorithm:
    """Return the algorithm, with its optimizer. Collective."""
    ranks = members(recipe, learners.node_of)
    settings = make_settings(recipe, samples, len(ranks), learners.node_of)
    arguments = make_optimizer(recipe, model), model, learners, settings
    if len(ranks[0]) > 1:
        return DPSGD(*arguments, Replicated(*arguments[:3], ranks))
    return algorithms.find(recipe.algo)(*arguments)


def make_settings(recipe: Recipe, samples: int, size: int, node_of: Sequence[int]) -> Settings:
    """Return the algorithm's settings for a training set of this many samples.

    Args:
        node_of: Every learner's node.
    """
    mixing = recipe.mixing
    if recipe.mixing_strength_end is not None:
        line = schedules.linear(recipe.mixing_strength, recipe.mixing_strength_end, recipe.total_steps(samples))
        mixing = replace(mixing, mixing_strength=line)
    return Settings.of(
        topology.create(recipe.topology, size, recipe.seed, node_of),
        mixing,
        noise_std=recipe.noise_std,
        seed=recipe.seed,
        clip_norm=recipe.clip_norm,
        accumulate=recipe.accumulate,
        mix_moments=recipe.mix_moments,
        power_sgd_rank=recipe.power_sgd_rank,
        rescale_updates=recipe.rescale_updates,
        slow_momentum=recipe.slow_momentum,
        damp_gradients=recipe.damp_gradients,
        scale_clipping=recipe.scale_clipping,
        fp16_gradients=recipe.compression == "fp16",
    )


def make_optimizer(recipe: Recipe, model: torch.nn.Module) -> torch.optim.Optimizer:
    groups = without_adaptation(model)
    exempt = recipe.optimizer == "lamb" if recipe.exempt_vectors is None else recipe.exempt_vectors
    if not exempt:
        groups = [{"params": [p for p in model.parameters() if p.requires_grad]}]
    if recipe.optimizer == "lamb":
        return LAMB(groups, recipe.lr, recipe.betas, weight_decay=recipe.weight_decay)
    groups = [{key: value for key, value in group.items() if key != "adapt"} for group in groups]
    # fused: one pass over the weights, which on CPUs takes half to a fifth of the time
    if recipe.optimizer == "sgd":
        fused = None if recipe.shard_model else True  # PyTorch has no fused SGD for sharded tensors
        return torch.optim.SGD(
            groups, recipe.lr, recipe.momentum, weight_decay=recipe.weight_decay, nesterov=recipe.nesterov, fused=fused
        )
    kind = torch.optim.Adam if recipe.optimizer == "adam" else torch.optim.AdamW
    return kind(groups, recipe.lr, recipe.betas, weight_decay=recipe.weight_decay, fused=True)


def gathered_dtype(recipe: Recipe, node_of: Sequence[int]) -> torch.dtype | None:
    """Return the type in which a sharded model's weights are gathered, or None for their own.

    A user's network keeps float32, since it may turn autocast off for some layers.
    """
    is_rounded = recipe.amp and not recipe.has_model_file
    return torch.bfloat16 if is_rounded and len(members(recipe, node_of)[0]) > 1 else None
