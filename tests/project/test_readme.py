"""The README's diff and the options that it recommends work."""

import re
import subprocess

import pytest
import torch
from conftest import HUNG, REPOSITORY, environment, find_program, run

BEFORE_THE_DIFF = """
import os, sys, torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

def train(model, optimizer):
    model(torch.tensor([(-1.0) ** dist.get_rank()])).backward()
    optimizer.step()
    torch.save({name: p.data for name, p in model.module.named_parameters()}, f"rank-{dist.get_rank()}.pt")

os.chdir(sys.argv[1])
dist.init_process_group("gloo")
model = torch.nn.Linear(1, 1)
"""


def after_the_diff():
    (diff,) = re.findall(r"```diff\n(.*?)```", (REPOSITORY / "README.md").read_text(), re.DOTALL)
    changed = "\n".join(line[1:] for line in diff.splitlines() if not line.startswith("-"))
    return BEFORE_THE_DIFF + changed


@pytest.mark.mpi
def test_the_diff_saves_the_mean_of_the_learners(torchrun, tmp_path):
    (tmp_path / "train.py").write_text(after_the_diff())
    torchrun(2, tmp_path / "train.py", tmp_path)
    first, second, saved = (torch.load(tmp_path / f"{name}.pt")["weight"] for name in ("rank-0", "rank-1", "model"))
    assert first != second
    torch.testing.assert_close(saved, (first + second) / 2)


@pytest.mark.mpi
def test_elastic_learners_of_one_rank_take_the_options_of_the_diff(loaded_python, tmp_path):
    (tmp_path / "train.py").write_text(after_the_diff())
    run([loaded_python, "-m", "horovod_dpsgd.elastic", "--learners=1", "train.py", "."], HUNG, 0, cwd=tmp_path)
    torch.testing.assert_close(torch.load(tmp_path / "model.pt"), torch.load(tmp_path / "rank-0.pt"))


@pytest.mark.mpi
def test_the_options_train_through_a_straggler_and_a_death(loaded_python, tmp_path, soak):
    words = [
        loaded_python,
        "-m",
        "horovod_dpsgd.elastic",
        f"--learners={4 if soak else 2}",
        find_program("readme_with_faults.py"),
    ]
    done = subprocess.run(words, cwd=tmp_path, env=environment(), capture_output=True, text=True, timeout=HUNG)
    assert done.returncode == 0 and (tmp_path / "back").exists(), done.stderr
    assert re.findall(r"step (\d+): loss", done.stdout) == [str(k * (100 if soak else 50)) for k in (1, 2, 3, 4)]
    assert "the script" not in done.stderr and "is without" not in done.stderr
    torch.testing.assert_close(torch.load(tmp_path / "model.pt")["weight"], torch.eye(16), rtol=0, atol=0.05)
