"""Gradient accumulation: a batch computed in parts gives the same run, up to rounding, as the whole batch at once.

So does a batch that the task cuts into unequal parts, whose number differs between steps and ranks.

usage: accumulation_matches.py FOLDER
"""

import shutil
import sys
from pathlib import Path

import torch

from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.loop import Trainer
from horovod_dpsgd.training.task import Score, Task
from tests.support import problems

CLIP_NORM = 0.1  # clips some gradients; the others would show a wrong scale

learners = problems.start()
folder = Path(sys.argv[1])


class Network(torch.nn.Module):
    """Further passes add to the gradients of its embeddings in another way. One is tied to the output layer."""

    def __init__(self):
        super().__init__()
        self.hidden = torch.nn.Linear(6, 8)
        self.own = torch.nn.Embedding(2, 8, padding_idx=0)
        self.tied = torch.nn.Embedding(3, 8)

    def forward(self, inputs):
        signs = (inputs > 0).long()
        features = self.hidden(inputs) + self.own(signs[:, 0]) + self.tied(signs[:, 1])
        return features.tanh() @ self.tied.weight.T / 8


class Regression(Task):
    """Classifies random vectors. The parts of a batch hold different samples, so a wrongly weighted part shows."""

    samples, classes, data = 64, 3, "random numbers"

    def __init__(self):
        self.inputs = torch.randn(64, 6, generator=torch.Generator().manual_seed(1), dtype=torch.float64)

    def make_model(self):
        return Network().double()

    def train_batches(self, indices):
        for chosen in indices:
            yield self.inputs[chosen], chosen % 3

    def shard_batches(self, part, shard, shards):
        yield self.inputs[:2], torch.zeros(2, dtype=torch.long)

    def loss(self, model, batch):
        return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])

    def score(self, model, batch):
        return Score(float(self.loss(model, batch)), 0.0, len(batch[0]))


class Uneven(Regression):
    def micro_batches(self, batch, parts):
        cuts = [1, 3, 8][: int(batch[1].sum()) % 4]
        return list(zip(*(field.tensor_split(cuts) for field in batch), strict=True))


def train(task: Task, keys: dict, parts: int) -> tuple[torch.Tensor, list[float]]:
    recipe = Recipe(
        task="regression", model="two layers", lr=0.1, batch_size=32, max_steps=10, checkpoint_every=0, log_every=1,
        clip_norm=CLIP_NORM, accumulate=parts, **keys,
    )  # fmt: skip
    run = folder / "run"
    run.mkdir(exist_ok=True)
    learners.barrier()
    trainer = Trainer(recipe, task, learners, run)
    trainer.coordinator.save_if_due = lambda: None
    losses: list[float] = []
    trainer.state.log.metrics = lambda step, values: losses.append(values.get("train_loss", 0.0))
    trainer.train()
    trainer.close()
    learners.barrier()
    if learners.rank == 0:
        shutil.rmtree(run)
    learners.barrier()
    return problems.flat(trainer.model).clone(), losses


for keys in ({"algo": "ssgd"}, {"algo": "ssgd-star", "noise_std": 0.01}, {"algo": "dpsgd"}, {"ranks_per_learner": 2}):
    whole, whole_losses = train(Regression(), keys, 1)
    for parts, parts_losses in (train(Regression(), keys, 4), train(Uneven(), keys, 1)):
        torch.testing.assert_close(parts, whole, rtol=0, atol=1e-12)
        torch.testing.assert_close(parts_losses, whole_losses, rtol=0, atol=1e-12)
    if learners.rank == 0:
        print(f"{keys}: equal")
