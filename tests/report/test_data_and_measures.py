"""Which runs count as seeds on the same data, and what a report shows of a task's own measures and of time."""

import json
import sys

import pytest
from support.finished_runs import write_run

from benchmarks.paper.tables import ACCURACY
from horovod_dpsgd.report import __main__ as report_command
from horovod_dpsgd.report import figures, page, runs
from horovod_dpsgd.report.compared import Comparison


def run_with(folder, path="a", checksums=None, config=None, **result):
    result = write_run(folder, data_dir=path, **config or {}).result | {"task": "folder", "data": "raw"} | result
    (folder / "result.json").write_text(json.dumps(result))
    if checksums:
        (folder / "export").mkdir()
        (folder / "export/class-checksums.json").write_text(json.dumps(checksums))
    return runs.load(folder)


SMALL, LARGE = ({"data_fingerprint": {"samples": samples}} for samples in (10, 20))
VARIANTS = {"raw, variant 1": 1, "raw, variant 2": 1}


@pytest.mark.parametrize(
    ("records", "rows"),
    [
        ([{"classes": ["ash"]}, {"classes": ["elm"]}], VARIANTS),
        ([SMALL, LARGE], VARIANTS),
        ([SMALL | {"checksums": [1]}, SMALL | {"checksums": [2]}], VARIANTS),
        ([SMALL, SMALL | {"path": "b"}], {"raw in a": 1, "raw in b": 1}),
        ([{"checksums": [1]}, {"checksums": [1], "path": "moved"}], {"": 2}),
        ([{"task": "mnist"}, {"task": "mnist", "path": "moved"}], {"": 2}),
        ([{}, SMALL, LARGE | {"path": "b"}], {"raw in a": 2, "raw in b": 1}),
        ([{}, {}, SMALL, LARGE], VARIANTS | {"raw, variant 3": 2}),
        ([{}, {"config": {"data_version": 1}}, SMALL | {"config": {"data_version": 2, "device": "cuda"}}], {"": 3}),
        ([{"task": "text", "chance_loss": 5.1}, {"task": "text", "chance_loss": 5.2}], VARIANTS),
    ],
)
def test_only_runs_on_the_same_data_share_a_row(tmp_path, records, rows):
    loaded = [run_with(tmp_path / str(index), **record) for index, record in enumerate(records)]
    assert {setting.condition: len(setting.runs) for setting in Comparison(loaded).settings} == rows


def test_the_data_and_the_measures_of_the_task_are_shown(tmp_path, monkeypatch, capsys):
    heldout = {"loss": 1.0, "error_percent": 40.0, "top5_error_percent": 12.25, "unigram_loss": 3.0, "groups": None}
    run, older = run_with(tmp_path / "new", heldout=heldout), run_with(tmp_path / "old")
    monkeypatch.setattr(sys, "argv", ["report", str(tmp_path)])
    monkeypatch.setattr(page, "DYNAMICS", ())  # drawing them takes seconds
    report_command.main()
    printed = capsys.readouterr().out
    assert "data: raw" in printed and "unigram" not in printed
    for text in printed, page.render([run, older]):
        assert "top-5 error %" in text and "12.25" in text
    assert ACCURACY.cell([run]) == "60.00 / top-5 87.75"


def test_the_loss_is_drawn_over_time(tmp_path):
    run = run_with(tmp_path / "run", wall_seconds=480)
    for line, seconds in zip(run.metrics, [1, 1, 4, 1, 1], strict=True):
        line["step_seconds"] = seconds
    (axes,) = [axes for axes in figures.learning_curves([run]).axes if axes.get_xlabel() == figures.MINUTES]
    assert list(axes.lines[0].get_xdata()) == pytest.approx([1, 2, 6, 7, 8])
