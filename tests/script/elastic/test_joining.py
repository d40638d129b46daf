"""What starting, joining, leaving and resuming send over a slow link, and that they never set the job back."""

import json
import shutil
import subprocess
from collections import Counter

import pytest
import torch
from conftest import HUNG, environment, find_program, run, slow

pytestmark = pytest.mark.mpi
SYNCHRONOUS, ASYNCHRONOUS = {"compression": 64}, {"asynchronous": True, "compression": "auto"}


def command(python, learners, ranks, program, *arguments):
    options = f"--learners {learners} --ranks-per-learner {ranks} --max-restarts 0".split()
    return [python, "-m", "horovod_dpsgd.elastic", *options, str(find_program(program)), *map(str, arguments)]


@pytest.mark.parametrize(
    ("pause", "keywords"),
    [
        ("newcomer", SYNCHRONOUS),
        *((each, ASYNCHRONOUS) for each in ("newcomer", "first step", "evaluation", "until the end")),
    ],
    ids=str,
)
def test_a_learner_that_has_paused_neither_sets_the_job_back_nor_overshoots(loaded_python, tmp_path, pause, keywords):
    run(command(loaded_python, 2, 1, "elastic_quadratic.py", tmp_path, pause, json.dumps(keywords)), HUNG, 0)


@pytest.mark.parametrize(
    ("keywords", "ranks", "disks"),
    [
        (SYNCHRONOUS, 1, "shared"),
        (ASYNCHRONOUS, 1, "one lost"),
        slow(ASYNCHRONOUS, 2, "one lost"),
        slow(SYNCHRONOUS, 2, "one lost"),
        slow(ASYNCHRONOUS, 1, "own"),
    ],
    ids=str,
)
def test_the_bytes_of_a_whole_job(loaded_python, tmp_path, keywords, ranks, disks):
    (tmp_path / disks).touch()
    words = command(loaded_python, 3, ranks, "elastic_slow_link.py", tmp_path, json.dumps(keywords))
    with subprocess.Popen(words, env=environment()) as job:
        (tmp_path / "command").write_text(str(job.pid))
        try:
            assert job.wait(HUNG) == 143
        finally:
            job.kill()
    saved = [torch.load(max(tmp_path.glob(f"disk*/learner-{place}-*.pt"))) for place in range(3)]
    assert not torch.equal(saved[0]["model"]["0"], saved[1]["model"]["0"])
    if disks == "one lost":
        shutil.rmtree(tmp_path / "disk-0")
    (tmp_path / "resume").touch()
    run(words, HUNG, 0)

    for place, state in enumerate(saved):
        step, weights, moments = torch.load(tmp_path / f"first-{place}-{ranks - 1}.pt")
        has_disk = (disks, place) != ("one lost", 0)
        assert torch.equal(weights, state["model"]["0"]) == bool(moments) == has_disk
        assert step >= (state["step"] if has_disk else saved[1]["step"])
    for disk in tmp_path.glob("disk*"):
        assert [path.name.split("-")[0] for path in disk.iterdir()] == ["checkpoint"], "the final mean replaces all"

    models = Counter()
    for phase, tag, size in map(str.split, (tmp_path / "sent").read_text().splitlines()):
        models[phase, tag] += float(size)
    assert models["start", "reply"] < 0.01 and models["join", "mean"] == 0
    if keywords is SYNCHRONOUS:  # an asynchronous mean's bytes depend on timing, so tests/simulation checks them
        assert 0.5 < models["start", "mean"] < 0.8, "an all-reduce takes 4"
    assert 0.15 < models["join", "reply"] < 0.6, "the state takes 3. Coded weights may be fetched again if they age"
    assert models["resume", "reply"] < (0.6 if disks == "one lost" else 0.01)
