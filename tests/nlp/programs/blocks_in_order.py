"""With sequential order, learners take each block of text once an epoch: in whole, resumed and asynchronous runs.

usage: blocks_in_order.py FOLDER
"""

import sys
from pathlib import Path

import torch

from benchmarks.nlp import language_task
from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.loop import Trainer
from horovod_dpsgd.training.storage.checkpoints import checkpoint
from horovod_dpsgd.training.storage.checkpoints.search import Found
from tests.support import problems

STEPS, BLOCKS = 3, 13  # per epoch; a step takes 4 blocks, so one block is left out
language_task.SYNTHETIC_BLOCKS, language_task.SYNTHETIC_HELDOUT = BLOCKS, 2
learners = problems.start()
folder = Path(sys.argv[1])


class RecordingTask(language_task.LanguageTask):
    """Records the blocks that it is asked for."""

    def train_batches(self, indices):
        self.taken = []
        return super().train_batches(self._recorded(indices))

    def _recorded(self, indices):
        for chosen in indices:
            self.taken.append(chosen.tolist())
            yield chosen


def train(name: str, algo: str, steps: int, resume: bool = False) -> tuple[list[list[list[int]]], torch.Tensor]:
    """Trains; returns each learner's blocks by step, and this learner's final weights."""
    recipe = Recipe(
        task="text", model="transformer", model_options={"width": 8, "hidden": 8, "heads": 2, "layers": 1},
        data_options={"block_size": 16, "vocabulary": 300, "order": "sequential"}, synthetic=True,
        algo=algo, lr=0.1, batch_size=4, max_steps=steps, checkpoint_every=0,
    )  # fmt: skip
    (folder / name).mkdir(exist_ok=True)
    manifest = checkpoint.newest(folder / name / "checkpoints", print, learners) if resume else None
    task = RecordingTask(recipe)
    trainer = Trainer(recipe, task, learners, folder / name, manifest and Found(manifest))
    trainer.train()
    trainer.close()
    return learners.gather(task.taken), problems.flat(trainer.model)


def print_once(what: str) -> None:
    if learners.rank == 0:
        print(what)


whole, weights = train("whole", "dpsgd", 3 * STEPS)
for rank, steps in enumerate(whole):
    for epoch in range(3):
        for place in range(2):
            first = epoch * 12 + (2 * rank + place) * STEPS  # an epoch begins where the previous one ended
            mine = [steps[epoch * STEPS + step][place] for step in range(STEPS)]
            assert mine == [(first + step) % BLOCKS for step in range(STEPS)], (rank, epoch, mine)
print_once("dpsgd")

train("parts", "dpsgd", 4)
tail, weights_resumed = train("parts", "dpsgd", 3 * STEPS, resume=True)
assert tail == [steps[4:] for steps in whole]
assert torch.equal(weights, weights_resumed)
print_once("resumed")


def flat(everyone: list[list[list[int]]]) -> list[int]:
    return sorted(block for steps in everyone for blocks in steps for block in blocks)


assert flat(train("apart", "adpsgd", 3 * STEPS)[0]) == flat(whole)
print_once("adpsgd")
