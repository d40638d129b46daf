import json
from argparse import Namespace
from dataclasses import replace

import pytest
from conftest import REPOSITORY

from benchmarks.measurements.comparison import __main__ as command
from benchmarks.measurements.comparison import plan
from benchmarks.measurements.comparison.job import measure
from benchmarks.measurements.comparison.learner import initial_weights
from benchmarks.measurements.comparison.plan import PlannedRun
from benchmarks.measurements.comparison.report import report, share_of_batches
from benchmarks.measurements.comparison.runs import missing
from benchmarks.measurements.harness.store import read
from horovod_dpsgd.errors import DataError, UserError

PUBLISHED = REPOSITORY / "results/comparison"


def result(situation, method, seed, loss, batches=100):
    """A run of 10 s, as a results file holds it."""
    run = plan.planned(situation, method, seed, seconds=10, **plan.SITUATIONS[situation])
    curve = {"times": [0, 10], "batches": [0, batches], "losses": [7.0, loss]}
    about = {"cpu_load": 0.25, "late_ms": 1, "commit": "abc", "machine": "a laptop", "text": "novels"}
    return json.loads(json.dumps(vars(run) | curve | about))


def test_the_possible_batches_are_those_of_all_hosts_at_their_speeds():
    assert share_of_batches(result("fast-network", "ddp", 0, 1, batches=50)) == pytest.approx(50)
    assert share_of_batches(result("straggler", "ddp", 0, 1, batches=87.5)) == pytest.approx(100)


def test_a_late_final_save_lowers_the_throughput():
    assert share_of_batches(result("fast-network", "ddp", 0, 1) | {"times": [0, 12.5]}) == pytest.approx(80)


@pytest.mark.mpi
@pytest.mark.slow
@pytest.mark.parametrize("method", ["dpsgd", "ddp"])
def test_a_whole_job_ends_with_a_saved_model_that_has_learned(method, tmp_path, cache):
    (tmp_path / "train.txt").write_text("".join(path.read_text() for path in sorted(REPOSITORY.glob("docs/*.md"))))
    settings = {"beta_2": 0.95, "lr": 0.003, "warmup": 0.01}
    run = PlannedRun("short", method, 0, settings, 12, (1, 1), batch_seconds=0.1, width=16)
    (tmp_path / "markers").mkdir()
    measured = measure(run, tmp_path, initial_weights(tmp_path, 16, 0, False), tmp_path, tmp_path / "markers/job")
    assert measured["losses"][-1] < measured["losses"][0] and measured["times"][-1] >= run.seconds


def test_the_table_has_a_row_for_each_method(tmp_path):
    results = [result("fast-network", "ddp", seed, 4.0 + seed) for seed in range(3)]
    results += [result("slow-link", "dpsgd", seed, 3.0, 90) for seed in range(3)]
    results += [result("slow-link", "diloco", seed, 2.0 + seed, 80) for seed in range(2)]
    lines = report(results, tmp_path / "figure.png").splitlines()
    assert [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines[2:5] + lines[8:11]] == [
        ["DPSGD", "not measured", "3.00 (3.00 - 3.00)"],
        ["DDP with restarts", "5.00 (4.00 - 6.00)", "not measured"],
        ["torchft, streaming DiLoCo", "not measured", "2.50 (2.00 - 3.00), 2 of 3 seeds"],
        ["DPSGD", "not measured", "90 (90 - 90)"],
        ["DDP with restarts", "100 (100 - 100)", "not measured"],
        ["torchft, streaming DiLoCo", "not measured", "80 (80 - 80), 2 of 3 seeds"],
    ]
    assert (tmp_path / "figure.png").stat().st_size


def test_results_of_the_former_task_are_refused(tmp_path):
    former = result("fast-network", "ddp", 0, 1)
    del former["text"]
    with pytest.raises(DataError, match="runs on MNIST"):
        report([former], tmp_path / "figure.png")


def test_a_list_resumes_but_does_not_mix_settings():
    done = [result("fast-network", "ddp", 0, 1)]
    runs = [plan.planned("fast-network", method, seed, seconds=10) for seed in (0, 1) for method in ("ddp", "dpsgd")]
    assert missing(runs, done, "novels") == runs[1:]
    with pytest.raises(UserError, match="other seconds"):
        missing([replace(runs[2], seconds=20)], done, "novels")
    with pytest.raises(UserError, match="other text"):
        missing(runs, done, "poems")


def test_all_methods_meet_the_same_deaths_which_spare_the_rendezvous_and_the_straggler():
    for method in plan.METHODS:
        run = plan.planned("all-at-once", method, 1, **plan.SITUATIONS["all-at-once"])
        assert run.faults() == [(40, "killed", 2), (70, "preempted", 1), (100, "silent", 2)]
        assert run.shares() == [1, 1, 1, 1 if method == "dpsgd" else 0.5]


def test_the_settings_are_the_best_of_the_published_tuning():
    results = read(PUBLISHED / "tuning.jsonl")
    for (link, method), settings in plan.TUNED.items():
        tried = [result for result in results if result["method"] == method and result["situation"].startswith(link)]
        best = min(tried, key=lambda result: result["losses"][-1])
        assert {"beta_2": 0.95} | best["settings"] == settings, (link, method)


def test_tuning_begins_with_the_stored_settings_and_keeps_the_best_of_each_stage(monkeypatch):
    def measured(trials, *_):
        losses = [[abs(run.settings["beta_2"] - 0.99) + abs(run.settings["outer_lr"] - 0.4)] for run in trials]
        return [vars(run) | {"losses": loss} for run, loss in zip(trials, losses, strict=True)]

    monkeypatch.setattr(command, "measure_all", measured)
    keys = ["beta_2", "rank", "outer_lr"]
    args = Namespace(methods=["diloco"], settings=keys, output=PUBLISHED, data_dir=None, jobs=1)
    tuned = {cell: plan.TUNED[cell] | {"beta_2": 0.99, "outer_lr": 0.4} for cell in plan.TUNED if "diloco" in cell}
    assert command.tune(args).splitlines() == [f"{cell}: {settings}" for cell, settings in tuned.items()]


def test_the_stored_runs_give_the_published_table(tmp_path):
    table = report(read(PUBLISHED / "runs.jsonl"), tmp_path / "figure.png")
    assert (PUBLISHED / "table.md").read_text() == table + "\n"
