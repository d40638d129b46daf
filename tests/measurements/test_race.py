"""The race's count of steps on losses with a closed form, its queue, and the arithmetic of its report."""

import json
import math
from dataclasses import asdict, replace

import pytest

from benchmarks.measurements.race import plan, report, steps, times
from benchmarks.measurements.race.plan import Entry
from benchmarks.measurements.race.results import Results

MODEL = "resnet18"
OURS = Entry("dpsgd", option=32)
POWERSGD = Entry("powersgd", option=2)
DILOCO = Entry("diloco", option=4)
RARER = Entry("diloco", option=10)


def store(path, entry, **values):
    line = asdict(plan.first_guess(MODEL, entry, lr=0.001)) | {"commit": "abc", "machine": "a CPU", "versions": {}}
    with path.open("a") as file:
        print(json.dumps(line | values), file=file)


def store_counts(folder, entry, counts):
    store(folder / "steps.jsonl", entry, counts=counts, targets=[0.5, 0.6, 0.7])


def store_times(folder, entry, link, each, start=0, end=0, loss=None, **values):
    seconds = {"start": start, "steps": each, "end": end}
    store(folder / "times.jsonl", entry, link=link, rate="1kbit", model_bytes=1e6, seconds=seconds, loss=loss, **values)


def cells(page, first):
    """Return the other cells of the first row that begins so."""
    row = next(line for line in page.splitlines() if line.startswith(f"| {first}"))
    return [cell.strip() for cell in row.split("|")[2:-1]]


@pytest.fixture
def race(tmp_path):
    """On link 4, DPSGD needs 130 s with the median seed, Horovod 260, PowerSGD 315 and DiLoCo 160."""
    store_times(tmp_path, plan.LOCAL, None, [9, 1, 1])
    store_counts(tmp_path, OURS, [100, 110, 120])
    store_times(tmp_path, OURS, 4, [3.1, *([2] + [1] * 9) * 2], start=2, end=5)
    store_counts(tmp_path, plan.SSGD, [100, 100, 100])
    store_times(tmp_path, plan.SSGD, 4, [3, 3, 3, 3])
    store_counts(tmp_path, Entry("horovod", 2), [65, 65, 65])
    store_times(tmp_path, Entry("horovod", 2), 4, [4, 4, 50, 4])
    store_counts(tmp_path, POWERSGD, [150, 150, None])
    store_times(tmp_path, POWERSGD, 4, [10, 9, 2, 2, 2, 2])
    store_counts(tmp_path, DILOCO, [80, 80, 80])
    return tmp_path


@pytest.mark.parametrize(("guess", "slope"), [(70, 1), (180, 1), (500, 1), (150, 0.5)])
def test_a_length_is_corrected_by_the_slope_or_between_two_runs(guess, slope):
    run = replace(plan.first_guess(MODEL, OURS, lr=0.001), steps=guess)
    assert steps.count(run, 9 - math.log2(200), slope, lambda run: 9 - math.log2(run.steps)) == pytest.approx(200)
    assert steps.count(run, 1, slope, lambda run: 2) is None
    assert steps.count(run, 1, slope, lambda run: math.inf) is None


def test_a_time_is_the_steps_times_whole_periods_plus_the_start_and_the_end(race):
    store_times(race, DILOCO, 4, [2, *[1, 3] * 8])
    store_times(race, OURS, 4, [1.2] * 100, start=2, end=5, loss=0.51, steps=100, seed=1)
    (race / "README.md").write_text("Before\n<!-- times -->\nold\n<!-- end -->\nAfter\n")
    page = report.write({"Net": Results(race, MODEL)}, race)

    assert cells(page, "DPSGD, defaults: seconds") == ["not measured", "130 (119 - 141)", *["not measured"] * 2]
    assert cells(page, "Horovod, fp16: seconds")[1] == "260 (260 - 260)"
    assert cells(page, "DDP, PowerSGD: seconds")[1] == "315 (315 - 315), 1 missed"
    assert cells(page, "**Defaults over Horovod")[1] == "0.50 (0.46 - 0.54)"
    assert cells(page, "**Defaults over the best peer")[1] == "0.81 (0.74 - 0.88)"
    assert cells(page, "Net, DPSGD") == ["4", "100", "127", "119", "0.510", "0.500"]
    written = (race / "README.md").read_text()
    assert written.startswith("Before") and written.endswith("After\n")
    assert "0.50 (0.46 - 0.54)" in written and "\nold\n" not in written


def test_there_is_no_best_peer_until_all_are_timed(race):
    assert report.ratios(Results(race, MODEL), 4, *plan.PEERS) is None


def test_the_queue_resumes_with_what_is_missing(race):
    jobs = list(times.queue([MODEL], ["dpsgd", "diloco"], race))
    first_on_link_4 = next(job for job in jobs if job.link == 4)
    assert [(run.entry, taken) for run, taken in first_on_link_4.runs] == [(plan.LOCAL, 10), (DILOCO, 17), (RARER, 41)]
    whole = [run for job in jobs for run, taken in job.runs if taken == run.steps]
    assert [(run.entry, run.seed, run.steps) for run in whole] == [(OURS, 1, 100)]


def test_a_link_carries_a_model_in_so_many_local_steps():
    assert times.rate_of(4, model_bytes=45_000_000, local_seconds=0.5) == "180000kbit"
    assert times.rate_of(64, model_bytes=45_000_000, local_seconds=0.5) == "11250kbit+25ms"
