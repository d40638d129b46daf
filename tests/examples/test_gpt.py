"""examples/gpt.py on two hosts, with a straggler, a death and a resume."""

import json
import re
import subprocess

import pytest
import torch
from conftest import HUNG, PROGRAMS, REPOSITORY, environment
from support.elastic_jobs import Job

from horovod_dpsgd.elastic.__main__ import free_address

pytestmark = [pytest.mark.mpi, pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="PyTorch has no Muon")]


def train(python, folder, steps):
    """Returns the output so far, and for each place the notes of its processes, in the order in which they began."""
    words = [python, "-m", "horovod_dpsgd.elastic", "--learners=1", "--places=2", "--min-learners=2"]
    words += [f"--meet={free_address()}", PROGRAMS / "gpt_with_faults.py", REPOSITORY / "LICENSE"]
    words += [f"--steps={steps}", "--every=10", "--folder=run"]
    with Job(python, folder) as job, open(folder / "log", "a") as log:
        job.commands += [subprocess.Popen(words, cwd=folder, stdout=log, stderr=log, env=environment()) for _ in "ab"]
        assert [command.wait(HUNG) for command in job.commands] == [0, 0], job.log
    notes = [[list(map(json.loads, p.read_text().splitlines())) for p in folder.glob(f"{k}-*")] for k in range(2)]
    return job.log, [sorted(processes, key=lambda lines: lines[0]["step"]) for processes in notes]


def test_all_hosts_finish_with_the_best_model_and_read_on(loaded_python, tmp_path):
    train(loaded_python, tmp_path, 40)
    log, ((slow, slow_resumed), (dead, replacement, resumed)) = train(loaded_python, tmp_path, 45)
    losses = {int(step): float(loss) for step, loss in re.findall(r"step (\d+): validation loss (\d+\.\d{3})", log)}
    assert list(losses) == [10, 20, 30, 40, 45] and losses[40] < losses[10]
    assert round(torch.load(tmp_path / "run/best.pt")["loss"], 3) == min(losses.values())
    assert all(replacement[0]["states"]) and all(resumed[0]["states"])
    assert "the script" not in log and "same batches" not in log and "register_state" not in log

    assert [line["batch"] for line in slow + slow_resumed] == list(range(len(slow + slow_resumed)))
    # The others need not have heard of a dead learner's batches since their last mean
    assert sum(line["step"] < 10 for line in dead) <= replacement[0]["batch"] <= len(dead)
    assert replacement[-1]["batch"] < resumed[0]["batch"] <= len(dead + replacement)
