"""The reports of figures 2 and 4, and of the first comparison."""

import dataclasses
import json
import math
import sys

from support.finished_runs import write_run

from benchmarks.paper import first_comparison, launch
from benchmarks.paper.catalogue import EXPERIMENTS


def test_figure_2_takes_the_noise_with_the_lowest_median_error(tmp_path):
    loaded = [write_run(tmp_path / "d"), write_run(tmp_path / "s", algo="ssgd", error=None)]
    for std, errors in ((0.01, [9.0, None]), (0.05, [4.0, 5.0])):
        loaded += [
            write_run(tmp_path / f"n{std}-{seed}", "ssgd-star", seed, error, std) for seed, error in enumerate(errors)
        ]
    without_noise = EXPERIMENTS["figure-2"].report("cpu", launch.JobResults(loaded[:2]), tmp_path / "out")
    assert "SSGD*" not in without_noise
    text = EXPERIMENTS["figure-2"].report("cpu", launch.JobResults(loaded), tmp_path / "out")
    first_table, whole_grid = text.split("SSGD*, the whole grid of noise:")
    assert "SSGD* (std 0.05)" in first_table
    assert "SSGD* (std 0.01)" not in first_table
    assert "SSGD* (std 0.01)" in whole_grid
    assert {file.name for file in (tmp_path / "out").iterdir()} == {"figure-2.png", "figure-2.svg"}


def test_figure_4_tells_noise_by_periods(tmp_path):
    rest = {"noise_ssgd": 0.5, "effective_lr": 0.5, "weight_variance": 0.0}
    noises = ((1, 3.0), (61, 4.0), (101, 6.0), (701, 1.0), (901, 2.0))
    lines = [{"step": step, "noise": noise, "noise_2": noise / 2, **rest} for step, noise in noises]
    loaded = [dataclasses.replace(write_run(tmp_path / f"d{seed}", seed=seed), metrics=lines[seed:]) for seed in (0, 2)]
    text = EXPERIMENTS["figure-4"].report("cpu", launch.JobResults(loaded), tmp_path)
    rows = [[cell.strip() for cell in line.strip("| ").split("|")] for line in text.splitlines() if "|" in line]
    header, _, noise, _, noise_2, ratio, total, rate, _ = rows
    assert header == ["quantity", "steps 1 - 60", "steps 61 - 200", "steps 201 - 500", "steps 501 - 700", "later"]
    assert noise == ["Delta_DP", "3", "5.5 (5 - 6)", "-", "-", "1.5 (1.5 - 1.5)"]  # the second run begins at step 101
    assert noise_2[2] == "2.75 (2.5 - 3)"
    assert (ratio[0], ratio[2]) == ("Delta(2) / Delta_S", "5.5 (5 - 6)")
    assert (total[0], total[5]) == ("Delta_DP / (Delta_S + Delta(2))", "1.17 (1.17 - 1.17)")
    assert rate[0] == "alpha_e / alpha" and (tmp_path / "figure-4.png").stat().st_size > 5000


def test_stacked_runs_of_the_first_comparison_fail_by_their_error_or_by_nan(tmp_path, monkeypatch, capsys):
    file = tmp_path / "seeds.jsonl"
    with file.open("w") as lines:
        for algo, last, error in (
            ("ssgd", 2.3, 89.0),
            ("dpsgd", 0.1, 4.0),
            ("dpsgd", 0.2, 6.0),
            ("dpsgd", math.nan, 1.0),
        ):
            results = {"train_losses": [2.3, 2.0, last], "heldout_error_percents": {"3": error}}
            print(json.dumps({"recipe": {"algo": algo, "log_every": 2}, **results}), file=lines)
    monkeypatch.setattr(sys, "argv", ["first_comparison", str(file)])
    first_comparison.main()
    rows = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()[2:]]
    assert rows == ["| SSGD | 1 | 0 | 89.00 |", "| DPSGD | 3 | 2 | 6.00 (4.00 - 6.00) |"]
    assert file.with_suffix(".png").exists()
