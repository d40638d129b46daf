"""Run under mpirun with a folder for the runs: learners evaluate a model of their own only if it is not the average."""

import json
import sys
from pathlib import Path

import torch

from horovod_dpsgd.job.connecting import connect
from horovod_dpsgd.training import Recipe, Score, Task
from horovod_dpsgd.training.loop import Trainer

learners, folder = connect(), Path(sys.argv[1])


class Two(Task):
    """Random data in two classes, and a note of each evaluation: by how many learners the held-out part was shared."""

    samples, classes, data = 64, 2, "random"

    def __init__(self, batch_norm):
        self.batch_norm, self.shared_by = batch_norm, []
        self.inputs = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))

    def make_model(self):
        norm = [torch.nn.BatchNorm1d(4)] if self.batch_norm else []
        return torch.nn.Sequential(*norm, torch.nn.Linear(4, 2))

    def train_batches(self, indices):
        return ((self.inputs[chosen], (self.inputs[chosen, 0] > 0).long()) for chosen in indices)

    def shard_batches(self, part, shard, shards):
        self.shared_by.append(shards)
        yield from self.train_batches([torch.arange(shard, 64, shards)])

    def loss(self, model, batch):
        return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])

    def score(self, model, batch):
        wrong = model(batch[0]).argmax(1) != batch[1]
        return Score(float(self.loss(model, batch)) * len(wrong), float(wrong.sum()), len(wrong))


for algo, batch_norm, shared_by in (("ssgd", False, [2]), ("ssgd", True, [2, 1]), ("dpsgd", False, [2, 1])):
    run = folder / f"{algo}-{batch_norm}"
    run.mkdir(exist_ok=True)
    learners.barrier()
    task = Two(batch_norm)
    recipe = Recipe(task="two", model="linear", algo=algo, lr=0.1, batch_size=8, max_steps=5, checkpoint_every=0)
    trainer = Trainer(recipe, task, learners, run)
    result = trainer.train()
    trainer.close()
    assert task.shared_by == shared_by, (algo, batch_norm, task.shared_by)
    wrong = trainer.model.eval()(task.inputs).argmax(1) != (task.inputs[:, 0] > 0)
    own = learners.gather(100 * float(wrong.double().mean()))
    assert result["heldout_by_learner"]["error_percent"] == own, (algo, batch_norm)
    if learners.rank == 0:
        assert json.loads((run / "result.json").read_text())["heldout_by_learner"]["error_percent"] == own
    assert not result["diverged"]

task.score = lambda _model, batch: Score(float("nan"), 0, len(batch[0]))  # while the training loss is finite
trainer = Trainer(recipe, task, learners, run)
result = trainer.train()
trainer.close()
assert (result["diverged"], result["diverged_at_step"], result["ended"]) == (True, 5, "completed")
if learners.rank == 0:
    print("as often as needed")
