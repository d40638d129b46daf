import math
import multiprocessing

import pytest

from benchmarks.measurements.harness.store import ResultStore, read


def test_results_are_found_by_their_settings_also_in_an_older_file(tmp_path):
    store = ResultStore(path := tmp_path / "new/runs.jsonl", defaults={"width": 64})
    assert store.find({}) == []
    path.write_text('{"betas": [0.9, 0.99], "loss": NaN}\n')
    store.append({"betas": (0.9, 0.99), "width": 32, "outer_lr": None, "loss": 2.5})
    old, new = store.find({"betas": (0.9, 0.99)})
    assert math.isnan(old["loss"]) and old["width"] == 64 and new["versions"]["torch"] and new["machine"]
    for settings in ({"width": 32}, {"outer_lr": None}, {"commit": store.provenance["commit"]}):
        assert store.find(settings) == [new]


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_two_processes_append_and_read_at_once(tmp_path):
    store = ResultStore(tmp_path / "runs.jsonl")

    def measure(method):
        for seed in range(20):
            store.append({"method": method, "seed": seed, "log": "x" * 20_000})
            assert len(store.find({"method": method})) == seed + 1

    other = multiprocessing.get_context("fork").Process(target=measure, args=["ddp"])
    other.start()
    measure("dpsgd")
    other.join()
    assert other.exitcode == 0 and len(read(tmp_path / "runs.jsonl")) == 40
