"""Two things that DDP learns, and that averaging or a learner's own Adam would lose.

Arguments: the optimizer's keywords as JSON, and "classes" or "bfloat16". The first learner prints a line of JSON:
rare: the probability that a classifier gives its rarer classes, relative to how often they occur.
profiles: whether the second moment of a class that only another learner has seen has arrived.
steps: the share that remains of bfloat16 steps of one unit in the last place, which each learner takes at other times.
"""

import json
import sys

import torch
from torch import nn

import horovod_dpsgd as dpsgd
from tests.support.forms import IS_LONG

CLASSES, FEATURES, STEPS = 300, 16, 300
# The share scatters by about 0.04 from step to step, and the timing of asynchronous learners decides where it ends
MEASURED_AT = range(STEPS, STEPS + (300 if IS_LONG else 1), 30)
keywords = json.loads(sys.argv[1])
torch.manual_seed(0)
centers, frequencies = torch.randn(CLASSES, FEATURES), 1 / torch.arange(2.0, CLASSES + 2)


def draw(size):
    labels = torch.multinomial(frequencies, size, replacement=True)
    return centers[labels] + 2 * torch.randn(size, FEATURES), labels


def train_classifier():
    shapes = {"head": (CLASSES, FEATURES), "bias": (CLASSES,), "own": (64,)}
    model = nn.ParameterDict({name: torch.zeros(shape) for name, shape in shapes.items()})
    adam = torch.optim.Adam(model.parameters(), lr=0.03, betas=(0.9, 0.9), fused=True)
    optimizer = dpsgd.DecentralizedOptimizer(adam, model, rescale_updates=True, **keywords)
    heldout, _ = draw(2000)
    torch.manual_seed(1 + dpsgd.rank())
    shares = []
    for end in MEASURED_AT:
        while optimizer.steps_taken < end:
            inputs, labels = draw(16)
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(nn.functional.linear(inputs, model["head"], model["bias"]), labels)
            (loss + model["own"][dpsgd.rank()]).backward()
            optimizer.step()
        has_others = float(adam.state[model["own"]]["exp_avg_sq"].count_nonzero() > 1)
        with optimizer.averaged():
            probabilities = nn.functional.linear(heldout, model["head"], model["bias"]).softmax(1).mean(0)
            result = {"profiles": optimizer.algorithm.learners.mean_of(has_others) > 0}
        share = probabilities[CLASSES // 2 :].sum() / (frequencies[CLASSES // 2 :].sum() / frequencies.sum())
        shares.append(share.item())
    assert adam.param_groups[0]["betas"] == (0.9, 0.9)
    return result | {"rare": sum(shares) / len(shares)}, optimizer


def take_small_steps():
    model, unit = nn.ParameterList([torch.full((512,), 1.25, dtype=torch.bfloat16)]), 2.0**-7
    optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), lr=unit), model, **keywords)
    torch.manual_seed(1 + dpsgd.rank())
    taken = 0.0
    while optimizer.steps_taken < 40:
        model[0].grad = -(torch.rand(512) < 0.2).bfloat16()
        taken -= model[0].grad.float().mean().item()
        optimizer.step()
    with optimizer.averaged():
        moved = (model[0].float().mean().item() - 1.25) / unit
        return {"steps": moved / optimizer.algorithm.learners.mean_of(taken)}, optimizer


result, optimizer = {"classes": train_classifier, "bfloat16": take_small_steps}[sys.argv[2]]()
if optimizer.is_first:
    print(json.dumps(result))
