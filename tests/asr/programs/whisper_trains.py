"""Every algorithm fine-tunes a small Whisper on ranks with different numbers of windows, and DPSGD resumes.

usage: whisper_trains.py MODEL CORPUS FOLDER
"""

import json
import sys
from pathlib import Path

import torch

from benchmarks.asr.whisper_task import WhisperTask
from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.loop import Trainer
from horovod_dpsgd.training.storage.checkpoints import checkpoint
from horovod_dpsgd.training.storage.checkpoints.search import Found
from tests.support import problems
from tests.support.forms import IS_LONG

STEPS = 3
LORA_RANKS = {"ssgd": 0, "dpsgd": 2} | ({"ssgd-star": 2, "adpsgd": 0} if IS_LONG else {})
learners = problems.start()
model, corpus, folder = map(Path, sys.argv[1:])


def train(name: str, algo: str, steps: int, lora_rank: int, resume: bool = False) -> tuple[dict, torch.Tensor]:
    recipe = Recipe(
        task="whisper", model=f"hf:{model}", data_dir=corpus, algo=algo, optimizer="adamw", lr=0.01, batch_size=6,
        model_options={"lora_rank": lora_rank, "activation_checkpointing": True}, accumulate=3, max_steps=steps,
        noise_std=0.001 if algo == "ssgd-star" else 0.0, rescale_updates=True, eval_own=False,
    )  # fmt: skip
    manifest = checkpoint.newest(folder / name / "checkpoints", print, learners) if resume else None
    (folder / name).mkdir(exist_ok=True)
    task = WhisperTask(recipe, may_fetch=False)
    trainer = Trainer(recipe, task, learners, folder / name, manifest and Found(manifest))
    result = trainer.train()
    trainer.close()
    assert result is not None
    return result, problems.flat(trainer.model)


for algo, lora_rank in LORA_RANKS.items():
    result, _ = train(algo, algo, STEPS, lora_rank)
    if learners.rank == 0:
        before = json.loads((folder / algo / "metrics.jsonl").read_text().splitlines()[0])
        assert before["step"] == 0 and result["heldout"]["loss"] < before["heldout_loss"], (algo, before, result)
        print(f"{algo}: trained")

_, whole = train("whole", "dpsgd", STEPS + 2, 2)
_, resumed = train("dpsgd", "dpsgd", STEPS + 2, 2, resume=True)
assert torch.equal(whole, resumed)
if learners.rank == 0:
    print("resumed: equal")
