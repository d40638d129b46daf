"""The experiment on training time: the commands that it starts, and its report."""

from __future__ import annotations

import json
import subprocess
from itertools import product
from pathlib import Path

import numpy as np
import pytest
from conftest import REPOSITORY

from benchmarks.paper import launch, runtime
from benchmarks.paper.catalogue import EXPERIMENTS
from benchmarks.paper.launch import JobResults, Workspace
from benchmarks.paper.runtime import METHODS
from horovod_dpsgd.report import runs
from horovod_dpsgd.training.config.command_recipe import recipe_of

PLACE = Workspace(Path("runs"), ("mpirun", "-np", "{np}"))
RUNTIME = EXPERIMENTS["runtime"]
CELLS = {cell.name: cell for cell in RUNTIME.cpu}


def write_run(folder, job, samples_per_second, losses):
    """Writes the result and the learning curve of a job. `losses` maps steps to training losses."""
    recipe = recipe_of(job.arguments, REPOSITORY / "benchmarks/cv/recipes")
    topology = recipe.topology if recipe.algo != "ssgd" else None
    result = {"algo": recipe.algo, "topology": topology, "learners": job.learners, "lr": 0.2, "data": "some"}
    result |= {"global_batch": 200, "samples_per_second": samples_per_second, "diverged": False}
    result |= {"machine": "CPU, 2 cores"}
    result |= {"heldout": {"error_percent": 3.0, "loss": 0.1}, "exposed_communication_seconds_median": 0.0125}
    result["config"] = recipe.model_dump(mode="json")
    (folder / job.name).mkdir(parents=True)
    (folder / job.name / "result.json").write_text(json.dumps(result))
    lines = [json.dumps({"step": step, "train_loss": loss}) + "\n" for step, loss in losses.items()]
    (folder / job.name / "metrics.jsonl").write_text("".join(lines))
    return runs.load(folder / job.name)


def test_every_algorithm_runs_everywhere_and_half_of_the_learners_on_each_emulated_host():
    jobs = {job.name: job for job in RUNTIME.jobs("cpu", [0])}
    assert len(jobs) == len(RUNTIME.jobs("cpu", [0])), "names are unique"
    assert {name.removeprefix("one-host-n8-") for name in jobs if "-n8-" in name} == {f"{m}-seed0" for m in METHODS}
    assert "one-host-n2-dpsgd-ring-seed0" not in jobs  # a ring of two is a matching
    assert "one-host-n4-ssgd-lamb-slow-seed0" not in jobs  # SSGD waits for slow learners with every optimizer
    late = jobs["one-host-n4-adpsgd-matching-jitter-seed0"]
    assert late.arguments[-4:] == ("--jitter", "0.5", "--seed", "0")
    assert late.interpreter(PLACE)[:3] == ["mpirun", "-np", "4"]
    words = jobs["two-hosts-1gbit-n4-dpsgd-ring-seed0"].interpreter(PLACE)
    assert words[words.index("--rate") :][:2] == ["--rate", "1gbit"] and "host1:2,host2:2" in words
    # on a cluster no links are emulated
    assert {(job.learners, job.hosts) for job in RUNTIME.jobs("paper", [0])} == {(16, 1)}


def test_the_short_experiment_has_three_algorithms_with_and_without_a_straggler_and_a_slow_link():
    cells = EXPERIMENTS["appendix-f"].cpu
    found = [(cell.method.arguments[1], cell.link, "--slow-learner" in cell.arguments) for cell in cells]
    assert sorted(found) == list(product(("adpsgd", "dpsgd", "ssgd"), ("10gbit", "400mbit"), (False, True)))


def test_a_run_s_seconds_to_a_loss_are_its_steps_times_their_mean(tmp_path):
    curve = {10 * k: 1 / k for k in range(1, 11)}
    run = write_run(tmp_path, CELLS["one-host-n2-ssgd"].job(0), 1000.0, curve)
    assert runtime.seconds_to(run, 0.25) == pytest.approx(40 * 0.2)
    assert np.isnan(runtime.seconds_to(run, 0.01))


def test_an_algorithm_is_compared_with_ssgd_of_the_same_place_and_seed(tmp_path):
    speeds = {"ssgd": (1000, 800), "dpsgd-ring": (1500, 1600, 9000)}
    jobs = {
        (m, seed): CELLS[f"two-hosts-1gbit-n4-{m}"].job(seed) for m, of in speeds.items() for seed in range(len(of))
    }
    loaded = [write_run(tmp_path, job, speeds[m][seed], {50: 0.2}) for (m, seed), job in jobs.items()]
    loaded.append(write_run(tmp_path, CELLS["one-host-n4-ssgd"].job(0), 1.0, {50: 0.2}))  # in another place
    text = RUNTIME.report("cpu", JobResults(loaded), tmp_path)
    (row,) = [[cell.strip() for cell in line.split("|")] for line in text.splitlines() if "DPSGD, ring" in line]
    assert row[1] == "two emulated hosts, link of 1gbit"
    assert row[5:9] == ["3", "1600 (1500 - 9000)", "1.75 (1.50 - 2.00)", "6.2 (1.1 - 6.7)"]
    assert f"Not run: {len(RUNTIME.jobs('cpu', [0])) - 3} of " in text
    assert (tmp_path / "runtime.png").exists()


def test_runs_that_this_machine_cannot_make_are_left_out_and_said(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(launch.netns, "why_not", lambda: "no namespaces here")
    started = []

    def start(command, **_):
        started.append(command)
        write_run(tmp_path / "runs", here, 1000.0, {50: 0.2})
        return subprocess.CompletedProcess(command, 0)

    monkeypatch.setattr(launch.subprocess, "run", start)
    here, away = (CELLS[f"{place}-n2-ssgd"].job(0) for place in ("one-host", "two-hosts-400mbit"))
    found = launch.run_all([away, here], Workspace(tmp_path / "runs", ("start",), keep=tmp_path / "kept"))
    assert len(started) == len(found.runs) == 1
    assert f"{away.name}: left out, no namespaces here" in capsys.readouterr().out
    assert [folder.name for folder in (tmp_path / "kept").iterdir()] == [here.name]
