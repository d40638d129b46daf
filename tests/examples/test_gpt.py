"""examples/gpt.py on two hosts with a straggler, a death and a resume, and undisturbed on more and more learners."""

import json
import random
import re
import subprocess

import pytest
import torch
from conftest import HUNG, REPOSITORY, environment, find_program
from support.elastic_jobs import Job

from horovod_dpsgd.elastic.__main__ import free_address

pytestmark = [pytest.mark.mpi, pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="PyTorch has no Muon")]


def train(python, folder, steps, soak):
    """Returns the output so far, and for each place the notes of its processes, in the order in which they began."""
    words = [python, "-m", "horovod_dpsgd.elastic", "--learners=1", "--places=2", "--min-learners=2"]
    words += [f"--meet={free_address()}", find_program("gpt_with_faults.py"), REPOSITORY / "LICENSE"]
    words += [f"--steps={steps}", "--every=10", "--folder=run", f"--accumulate={2 if soak else 1}"]
    with Job(python, folder) as job, open(folder / "log", "a") as log:
        job.commands += [subprocess.Popen(words, cwd=folder, stdout=log, stderr=log, env=environment()) for _ in "ab"]
        assert [command.wait(HUNG) for command in job.commands] == [0, 0], job.log
    notes = [[list(map(json.loads, p.read_text().splitlines())) for p in folder.glob(f"{k}-*")] for k in range(2)]
    return job.log, [sorted(processes, key=lambda lines: lines[0]["step"]) for processes in notes]


def test_all_hosts_finish_with_the_best_model_and_read_on(loaded_python, tmp_path, soak):
    train(loaded_python, tmp_path, 40, soak)
    log, ((slow, slow_resumed), (dead, replacement, resumed)) = train(loaded_python, tmp_path, 45, soak)
    losses = {int(step): float(loss) for step, loss in re.findall(r"step (\d+): validation loss (\d+\.\d{3})", log)}
    assert list(losses) == [10, 20, 30, 40, 45] and losses[40] < losses[10]
    assert round(torch.load(tmp_path / "run/best.pt")["loss"], 3) == min(losses.values())
    assert all(replacement[0]["states"]) and all(resumed[0]["states"])
    assert "the script" not in log and "same batches" not in log and "register_state" not in log

    assert [line["batch"] for line in slow + slow_resumed] == list(range(len(slow + slow_resumed)))
    # The others need not have heard of a dead learner's batches since their last mean
    assert sum(line["step"] < 10 for line in dead) <= replacement[0]["batch"] <= len(dead)
    assert replacement[-1]["batch"] < resumed[0]["batch"] <= len(dead + replacement)


def test_a_resume_on_more_learners_repeats_no_sample_and_gets_no_warning(loaded_python, tmp_path, soak):
    (tmp_path / "text").write_bytes(bytes(random.Random(0).choices(range(97, 123), k=32 * 2500)))
    script, output = [find_program("gpt_noting_samples.py"), "text", "--folder=run"], ""
    first = 2 if soak else 1
    for learners, steps in (first, 5), (first + 1, 10):
        words = [loaded_python, "-m", "horovod_dpsgd.elastic", f"--learners={learners}", *script]
        words += [f"--steps={steps}", "--every=5", "--log-every=2"]
        done = subprocess.run(words, cwd=tmp_path, env=environment(), capture_output=True, text=True, timeout=HUNG)
        assert done.returncode == 0, done.stderr
        assert not re.sub(r"learner \d receives .* MB in \d+ s\n", "", done.stderr)  # progress, on a busy machine
        output += done.stdout
    samples = [line for path in tmp_path.glob("samples-*") for line in path.read_text().split()]
    assert len(set(samples)) == len(samples) >= (2 * first + 1) * 5 * 2 * 16
    assert output.count("training loss") > output.count("validation loss") == 2
    final, checkpoint = torch.load(tmp_path / "run/model.pt"), torch.load(max(tmp_path.glob("run/checkpoint-*")))
    assert checkpoint["step"] == 10
    torch.testing.assert_close(final, checkpoint["model"])
