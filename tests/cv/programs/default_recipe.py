"""The held-out error of the default recipe with simulated learners, several times faster than by stacked runs.

    python tests/cv/programs/default_recipe.py LEARNERS,... SEEDS [options of train.py]

Initial weights, samples, partners and learning rates are those of a real run. One learner computes SSGD's steps.
"""

import sys
from pathlib import Path

import torch

from benchmarks.cv import mnist_task
from horovod_dpsgd import topology
from horovod_dpsgd.job.seeds import seed_everything
from horovod_dpsgd.training.config.command_recipe import recipe_of
from horovod_dpsgd.training.config.from_recipe import make_schedule
from horovod_dpsgd.training.evaluation import evaluate_alone
from horovod_dpsgd.training.task import Part, Sampler


def loss_of_all(weights, images, labels):
    """The sum of the learners' mean losses. images: [learners, batch, pixels]."""
    hidden = images
    for matrix, bias in zip(weights[::2], weights[1::2], strict=True):
        logits = torch.baddbmm(bias.unsqueeze(1), hidden, matrix)
        hidden = logits.relu()
    return len(images) * torch.nn.functional.cross_entropy(logits.flatten(0, 1), labels)


def error_percent(recipe, learners):
    task = mnist_task.MnistTask(recipe)
    seed_everything(recipe.seed)
    model, schedule = task.make_model(), make_schedule(recipe, task.samples)
    weights = [torch.stack([p.detach().t()] * learners) for p in model.parameters()]
    graph = topology.create(recipe.topology, learners, recipe.seed)
    sampler, pixels = Sampler(task.samples, recipe.batch_size, 1, recipe.seed), task.train.images.flatten(1) / 255
    for step in range(recipe.max_steps):
        chosen, mixing = sampler.indices(Part(step, 0)), torch.from_numpy(graph.matrix(step)).float()
        images = pixels.index_select(0, chosen).unflatten(0, (learners, -1))
        loss_of_all([w.requires_grad_() for w in weights], images, task.train.labels[chosen]).backward()
        weights = [torch.tensordot(mixing, w.detach(), 1).sub_(w.grad, alpha=schedule(step)) for w in weights]
    for p, w in zip(model.parameters(), weights, strict=True):
        p.data = w.mean(0).t()
    return evaluate_alone(model, task).error_percent


for learners in map(int, sys.argv[1].split(",")):
    for seed in range(int(sys.argv[2])):
        words = ["--recipe=mnist-default", f"--seed={seed}", *sys.argv[3:]]
        recipe = recipe_of(words, Path(mnist_task.__file__).with_name("recipes"))
        recipe.fit_batch(learners)
        print(f"{learners} learners, seed {seed}: {error_percent(recipe, learners):.2f}", flush=True)
