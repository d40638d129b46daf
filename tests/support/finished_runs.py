"""Folders of runs with known numbers, for tests."""

import json
import math

from benchmarks.paper import launch
from horovod_dpsgd.report import runs
from horovod_dpsgd.training.config.command_recipe import recipe_of


def write_run(folder, algo="dpsgd", seed=0, error=2.5, noise_std=0.0, steps=50, lr=1.0, **config):
    folder.mkdir(parents=True)
    result = {
        "task": "mnist", "model": "mlp", "algo": algo, "topology": "complete" if algo == "dpsgd" else None,
        "optimizer": "sgd", "learners": 5, "global_batch": 2000, "lr": lr, "seed": seed, "data": "MNIST",
        "heldout": {"loss": None if error is None else 0.1, "error_percent": error}, "step_seconds_median": 0.004,
        "config": {"noise_std": noise_std, "max_steps": steps, "lr": lr, "seed": seed, **config},
        "diverged": error is None, "chance_loss": math.log(10),
    }  # fmt: skip
    (folder / "result.json").write_text(json.dumps(result))
    dynamics = {"effective_lr": 0.5, "weight_variance": 0.1, "noise": 0.3, "noise_ssgd": 0.1, "noise_2": 0.2}
    lines = [{"step": 10 * i, "train_loss": 2.0 / (i + 1), **dynamics} for i in range(1, 6)]
    (folder / "metrics.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    return runs.load(folder)


ASKED = ("--recipe", "mnist", "--lr", "1", "--max-steps", "50")


def job(name, learners=5, words=ASKED):
    return launch.Job(name, "benchmarks/cv/train.py", learners, words)


def write_asked(folder, algo="dpsgd"):
    """Writes the result of a job with the arguments `ASKED`."""
    write_run(folder, algo)
    config = recipe_of((*ASKED, "--algo", algo), launch.REPOSITORY / "benchmarks/cv/recipes").model_dump(mode="json")
    result = json.loads((folder / "result.json").read_text())
    (folder / "result.json").write_text(json.dumps(result | {"config": config}))
