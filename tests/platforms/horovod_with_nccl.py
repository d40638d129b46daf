"""Horovod's build for GPUs trains on the simulator. `make test-nccl` builds it and runs this; `make test` does not."""

import json
import os
import sys

import simulated_gpu
from conftest import HUNG, REPOSITORY, run

BUILD = REPOSITORY / "build" / "horovod-nccl"
TRAIN = "-m simulated_gpu.kernels benchmarks/cv/train.py --algo ssgd --device cuda --synthetic --batch-size 16"


def train(launcher, folder):
    """Returns the losses of three steps and of the evaluation, and the job's standard error."""
    folder.mkdir()
    variables = simulated_gpu.environment() | {"SIMULATED_FOLDER": folder}
    variables["PYTHONPATH"] = f"{BUILD}{os.pathsep}{variables['PYTHONPATH']}"
    variables["HOROVOD_TIMELINE"] = folder / "timeline.json"
    python = ["env", *(f"{name}={value}" for name, value in variables.items()), sys.executable]
    done = run([*launcher.split(), *python, *TRAIN.split(), "--max-steps", "3", "--output", f"{folder}/run"], HUNG, 0)
    lines = map(json.loads, (folder / "run/metrics.jsonl").read_text().splitlines())
    return [value for line in lines for key, value in line.items() if key.endswith("loss")], done.stderr


def test_horovod_trains_by_nccl_to_the_loss_of_ddp(tmp_path):
    expected, _ = train("torchrun --standalone --nproc-per-node 2 --no-python", tmp_path / "ddp")
    losses, errors = train("horovodrun -np 2", tmp_path / "horovod")
    assert "uses PyTorch's DDP" not in errors
    for name in ("ddp", "horovod"):
        assert json.loads((tmp_path / name / "run/result.json").read_text())["gradient_backend"] == name
    assert "NCCL_ALLREDUCE" in (tmp_path / "horovod/timeline.json").read_text()
    assert losses == expected and len(set(losses)) > 1
