"""Trains the models of the paper's CNN tasks by DPSGD, and one also by SSGD and AD-PSGD, on synthetic images.

usage: all_models_train.py FOLDER [all]
"""

import math
import shutil
import sys
from pathlib import Path

from benchmarks.cv import image_task
from benchmarks.cv.models import NAMES, imagenet
from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.loop import Trainer
from tests.support import problems

image_task.SYNTHETIC_HELDOUT = 8
PLAIN = ("mlp", "vgg16-plain")  # not models of these tasks; other tests cover them
BY_ALL = ("efficientnet-b0",)  # chosen because it has unused parameters
SMALL_FOR_IMAGENET = "mobilenet_v3_small"  # torchvision's, like those of the paper
FEW = (*BY_ALL, SMALL_FOR_IMAGENET, "vgg11-plain")  # without `all`. cv/test_models.py trains the others in one process
STEPS = 2  # the second step mixes the weights that were exchanged after the first


def train(name: str, algo: str) -> None:
    if name in (*imagenet.PAPER, SMALL_FOR_IMAGENET):
        task = {"task": "imagenet", "model": name, "data_options": {"image_size": 64}}  # AlexNet needs 63 pixels
    else:
        task = {"task": "cifar10", "model": name, "model_options": {"width": 0.25}, "data_options": {"image_size": 16}}
    task["eval_own"] = name in BY_ALL
    # BatchNorm over two samples gives huge gradients, which depend on rounding. Clipping bounds each update
    steps = {"lr": 1e-3, "clip_norm": 1.0, "batch_size": 2 * learners.size, "max_steps": STEPS}
    recipe = Recipe(**task, **steps, algo=algo, synthetic=True, checkpoint_every=0, checkpoint_at_end=False)
    run = folder / f"{name}-{algo}"
    run.mkdir(exist_ok=True)
    learners.barrier()
    trainer = Trainer(recipe, image_task.ImageTask(recipe), learners, run)
    result = trainer.train()
    trainer.close()
    assert result is not None
    assert (result["steps"], sum(result["steps_by_learner"])) == (STEPS, STEPS * learners.size)
    assert math.isfinite(result["heldout"]["loss"]) and not result["diverged"], name
    top5 = result["heldout"].get("top5_error_percent")
    assert (top5 is None) == (task["task"] == "cifar10"), name
    assert top5 is None or 0 <= top5 <= result["heldout"]["error_percent"], name
    spread = result["consensus_distance"]
    assert (spread == 0) == (algo == "ssgd"), f"{name} {algo}: consensus distance {spread}"
    learners.barrier()
    if learners.rank == 0:
        print(f"{name} {algo}: trained")
        shutil.rmtree(run)


learners = problems.start()
folder = Path(sys.argv[1])
for name in sorted({*NAMES} - {*PLAIN}) if "all" in sys.argv else FEW:
    train(name, "dpsgd")
for name in BY_ALL:
    train(name, "ssgd")
    train(name, "adpsgd")
