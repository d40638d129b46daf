"""Which runs of an experiment are started, resumed, and taken as they are."""

import subprocess
import sys
from pathlib import Path

import pytest
from support.finished_runs import ASKED, job, write_asked

from benchmarks.paper import launch
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.report import runs


def test_jobs_with_a_result_are_not_run_again_and_interrupted_ones_are_resumed(tmp_path, monkeypatch):
    started = []

    def run(command, **_):
        started.append(command)
        write_asked(Path(command[command.index("--output") + 1]))
        return subprocess.CompletedProcess(command, 0)

    monkeypatch.setattr(launch.subprocess, "run", run)
    jobs = [job(name) for name in ("done", "kept", "new")]
    for folder in ("runs/done", "keep/kept"):
        write_asked(tmp_path / folder)
    place = launch.Workspace(tmp_path / "runs", ("start", "{np}", "times"), ("--log-every", "7"), tmp_path / "keep")
    loaded = launch.run_all(jobs, place)
    assert [run.folder.name for run in loaded.runs] == ["done", "kept", "new"]
    assert [name_of(command) for command in started] == ["new"]
    assert started[0][:3] == ["start", "5", "times"]
    assert started[0][-6:-2] == ["--log-every", "7", "--output", str(tmp_path / "runs/new")]
    assert started[0][-2:] == ["--resume", "auto"] and "--set=allow_divergence=true" in started[0]
    for name in ("done", "new"):
        assert runs.load(tmp_path / "keep" / name).result == runs.load(tmp_path / "runs" / name).result


@pytest.mark.parametrize("collect", [launch.run_all, launch.load_existing])
@pytest.mark.parametrize(
    ("other", "difference"),
    [
        (job("run", words=(*ASKED, "--max-steps", "60")), "max_steps 50, now 60"),
        (job("run", words=(*ASKED, "--seed", "3")), "seed 0, now 3"),
        (job("run", learners=4), "learners 5, now 4"),
    ],
)
def test_a_run_of_other_settings_is_not_taken_for_the_one_that_is_asked_for(tmp_path, collect, other, difference):
    write_asked(tmp_path / "run")
    with pytest.raises(UserError, match=f"the run in {tmp_path}/run was made with .*{difference}: give the same"):
        collect([other], launch.Workspace(tmp_path, ("false",)))


@pytest.mark.parametrize("collect", [launch.run_all, launch.load_existing])
@pytest.mark.parametrize(
    "more",
    [
        ("--eval-every", "9", "--data-dir", "elsewhere"),
        ("--device", "cuda"),  # the run is from a cluster, and this machine has no GPU
        ("--set", "data_options.workers=2"),
    ],
)
def test_a_run_may_differ_in_what_shapes_no_result(tmp_path, collect, more):
    write_asked(tmp_path / "run")
    assert len(collect([job("run")], launch.Workspace(tmp_path, ("false",), more)).runs) == 1


def test_the_topology_of_a_recipe_is_not_that_of_ssgd(tmp_path):
    write_asked(tmp_path / "run", algo="ssgd")
    words = (*ASKED, "--algo", "ssgd", "--set", "topology=ring")
    assert len(launch.load_existing([job("run", words=words)], launch.Workspace(tmp_path, ())).runs) == 1


def name_of(command):
    return command[command.index("--output") + 1].rsplit("/", 1)[1]


@pytest.mark.parametrize("status", [2, 143])
def test_bad_input_and_a_wish_to_end_end_the_queue(status, tmp_path):
    launcher = (sys.executable, "-c", f"raise SystemExit({status})")
    with pytest.raises(SystemExit, match=f"^first ended with status {status}; the reason is above"):
        launch.run_all([job("first"), job("second")], launch.Workspace(tmp_path, launcher))
