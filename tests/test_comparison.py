import json
import math
import os
import signal
import subprocess
import sys
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.comparison import plan
from benchmarks.comparison.preloaded import ForkServer
from benchmarks.comparison.report import loss_at_target_step, report, time_to
from benchmarks.comparison.runs import missing
from horovod_dpsgd.errors import DataError, UserError


def result(situation, method, seed, losses):
    """A run with a snapshot every 10 s and 100 steps, as a results file holds it."""
    run = plan.planned(situation, method, seed, seconds=10 * (len(losses) - 1))
    curve = {"times": [10 * n for n in range(len(losses))], "job_steps": [100 * n for n in range(len(losses))]}
    about = {"cpu_load": 0.25, "late_ms": 1, "commit": "abc", "machine": "a laptop"}
    return json.loads(json.dumps(vars(run) | curve | about | {"losses": losses}))


def test_the_time_is_that_of_the_first_crossing():
    run = result("straggler", "ddp", 0, [4, 3, 1, 3, 0.5])
    assert time_to(1.5, run) == 17.5
    assert time_to(0.4, run) == math.inf
    assert time_to(1.5, result("straggler", "ddp", 0, [4, math.nan, math.nan])) == math.inf


def test_a_run_that_ends_before_the_target_step_sets_no_target(tmp_path):
    assert loss_at_target_step(result("fast-network", "ddp", 0, [4, 3, 2, 1])) == pytest.approx(2)
    with pytest.raises(DataError, match="undisturbed DDP"):
        report([result("fast-network", "ddp", 0, [4, 3, 2])], tmp_path / "figure.png")


def test_the_table_judges_each_seed_by_its_own_target_and_shows_who_is_first(tmp_path):
    results = [result("fast-network", "ddp", seed, [4 + seed, 3 + seed, 2 + seed, 1 + seed]) for seed in range(3)]
    results += [result("straggler", "dpsgd", seed, [9, 3.5, 3.5, 3.5]) for seed in range(3)]
    results += [result("straggler", "diloco", seed, [6, 1, 1, 1]) for seed in range(2)]
    lines = report(results, tmp_path / "figure.png").splitlines()
    assert lines[0] == "| | fast network (30 s) | straggler (30 s) |"
    assert lines[2:5] == [
        "| DPSGD | not measured | > 30 (9 - > 30); 3.500 |",
        "| DDP with restarts | **20 (20 - 20)**; 2.000 | not measured |",
        "| torchft, streaming DiLoCo | not measured | **7 (6 - 8)**; 1.000 (2 of 3 seeds) |",
    ]
    assert (tmp_path / "figure.png").stat().st_size


def test_a_list_resumes_but_does_not_mix_settings():
    done = [result("straggler", "ddp", 0, [2, 1])]
    runs = [plan.planned("straggler", method, seed, seconds=10) for seed in (0, 1) for method in ("ddp", "dpsgd")]
    assert missing(runs, done) == runs[1:]
    with pytest.raises(UserError, match="other seconds"):
        missing([replace(runs[2], seconds=20)], done)


def test_deaths_alternate_and_spare_the_rendezvous():
    run = plan.planned("all-at-once", "ddp", 1, **plan.SITUATIONS["all-at-once"])
    assert run.faults()[:4] == [(15, "killed", 2), (45, "silent", 3), (75, "killed", 1), (105, "silent", 2)]


def test_the_settings_are_the_best_of_the_published_tuning():
    lines = (Path(__file__).parents[1] / "results/comparison/tuning.jsonl").read_text().splitlines()
    results = [json.loads(line) for line in lines]
    for method, grid in plan.GRIDS.items():
        tried = [r for r in results if r["method"] == method]
        assert len(tried) == math.prod(map(len, grid.values()))
        assert min(tried, key=loss_at_target_step)["settings"] == plan.TUNED[method]


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_process_and_its_proxy_end_together(tmp_path):
    def main(what):
        if what == "exit":
            sys.exit(int(os.environ["STATUS"]))
        signal.pause()

    def start(what):
        proxy = subprocess.Popen([sys.executable, *server.proxy, what], env=os.environ | {"STATUS": "7"})
        while not server.children:
            server.serve(0.05)
        return proxy

    def end_of(proxy):
        while server.children:
            server.serve(0.05)
        return proxy.wait()

    with open(tmp_path / "log", "w") as log, closing(ForkServer(tmp_path / "s", main, log)) as server:
        assert end_of(start("exit")) == 7
        proxy = start("wait")
        os.kill(*server.children, signal.SIGKILL)
        assert end_of(proxy) == -signal.SIGKILL
        proxy = start("wait")
        proxy.terminate()
        assert end_of(proxy) == -signal.SIGTERM
