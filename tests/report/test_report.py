"""Tables and figures of generated run folders with known numbers."""

import json
import math
import subprocess
import sys
from types import SimpleNamespace

import numpy as np
import pytest
from conftest import environment, python_with_pytorch
from support.finished_runs import write_run

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.report import __main__ as report_command
from horovod_dpsgd.report import figures, runs, table
from horovod_dpsgd.report.compared import Comparison


def test_runs_that_differ_in_the_seed_alone_share_a_row(tmp_path):
    loaded = [write_run(tmp_path / f"d{seed}", seed=seed, error=error) for seed, error in enumerate([2.0, 9.0, 3.0])]
    loaded += [write_run(tmp_path / "s", algo="ssgd", error=5.0)]
    lines = table.comparison(loaded).splitlines()
    assert len(lines) == 4
    assert "| 5.00 " in lines[2]
    assert "3.00 (2.00 - 9.00)" in lines[3]
    assert lines[3].startswith("| DPSGD, complete | 5 ")


def test_rows_are_told_apart_by_what_they_differ_in(tmp_path):
    """Numbers with a column of their own, such as the learning rate, are not part of the name."""
    loaded = [write_run(tmp_path / f"{warmup}", warmup=warmup, lr=warmup / 10) for warmup in (10, 25)]
    names = [line.split("|")[1].strip() for line in table.comparison(loaded).splitlines()[2:]]
    assert names == ["warmup 10: DPSGD, complete", "warmup 25: DPSGD, complete"]


def test_the_record_of_what_auto_has_chosen_is_no_difference(tmp_path):
    old = write_run(tmp_path / "old", seed=0, auto_choice={"topology": "matching"})
    new = write_run(tmp_path / "new", seed=0, auto_choice={"topology": "matching", "compression": "none"})
    assert Comparison([old, new]).differing == []


def test_runs_that_differ_in_more_than_the_seed_do_not_share_a_row(tmp_path):
    loaded = [write_run(tmp_path / f"{momentum}", seed=int(momentum), momentum=momentum) for momentum in (0.0, 0.9)]
    assert len(table.comparison(loaded).splitlines()) == 4


def test_a_run_without_a_finite_loss_is_worse_than_all_others(tmp_path):
    loaded = [write_run(tmp_path / "a", error=2.0), write_run(tmp_path / "b", seed=1, error=None)]
    cells = [cell.strip() for cell in table.comparison(loaded).splitlines()[2].split("|")]
    assert cells[5:8] == ["2", "1", "diverged (2.00 - 2.00)"]


@pytest.mark.parametrize(
    ("values", "cell"),
    [
        ([3.0, 1.0, 2.0], "2.00 (1.00 - 3.00)"),
        ([2.0], "2.00"),
        ([5.0, math.nan, 6.0], "6.00 (5.00 - 6.00)"),
        ([math.nan, math.inf, 6.3], "diverged (6.30 - 6.30)"),
        ([math.nan], "-"),
        ([], "-"),
    ],
)
def test_medians_count_what_was_lost_as_worst(values, cell):
    assert table.median_and_range(values) == cell


def test_curve_holds_what_was_logged_and_nan_for_null(tmp_path):
    run = write_run(tmp_path / "run")
    (tmp_path / "run/metrics.jsonl").write_text('{"step": 1, "a": 3.0}\n{"step": 2, "b": 1}\n{"step": 4, "a": null}\n')
    steps, values = runs.load(run.folder).curve("a")
    np.testing.assert_array_equal(steps, [1, 4])
    np.testing.assert_array_equal(values, [3.0, np.nan])


def test_a_folder_without_a_run_is_named(tmp_path):
    with pytest.raises(UserError, match=r"holds no finished run: result\.json"):
        runs.load(tmp_path)


def legend_of(figure):
    return [text.get_text() for text in figure.legends[0].get_texts()]


def test_every_name_is_in_the_legend(tmp_path):
    names = ["_new", "$5 or $6", "old_data", "1.5"]
    loaded = [write_run(tmp_path / str(n), model=name) for n, name in enumerate(names)]
    figure = figures.learning_curves(loaded)
    figures.save(figure, tmp_path / "drawn.svg")
    assert legend_of(figure) == [
        f"{name}: DPSGD, complete" for name in (r"\$5 or \$6", "1.5", "\u200b_new", "old_data")
    ]


@pytest.mark.parametrize(
    ("name", "files"),
    [
        ("curves.png", ["curves.png", "curves.svg"]),
        ("lr-0.1", ["lr-0.1.png", "lr-0.1.svg"]),
        ("curves.pdf", ["curves.png", "curves.svg"]),
        ("lr-0.1.SVG", ["lr-0.1.png", "lr-0.1.svg"]),
    ],
)
def test_a_figure_has_the_name_that_it_is_given(tmp_path, name, files):
    assert figures.save(figures.plt.figure(), tmp_path / name) == [tmp_path / file for file in files]


def test_a_median_of_fewer_runs_says_so(tmp_path):
    loaded = [write_run(tmp_path / f"{seed}", seed=seed) for seed in range(3)]
    loaded[1].result["ended"] = "diverged"
    figure = figures.learning_curves(loaded)
    assert legend_of(figure) == ["DPSGD, complete"]
    assert figure.legends[0].get_title().get_text() == "median of 3 runs, each run as a thin line"
    assert figure.axes[0].get_title() == "diverged: 1 of 3 (DPSGD, complete)"


def test_runs_of_several_tasks_are_told_apart_by_the_task(tmp_path):
    """Their names do not list the other differences between the recipes."""
    mnist = {"task": "mnist", "momentum": 0.0, "optimizer": "sgd", "decay": "constant"}
    novels = {"task": "novels", "momentum": 0.9, "optimizer": "adam", "decay": "cosine"}
    loaded = [
        write_run(tmp_path / f"{given['task']}-{algo}", algo, **given)
        for given in (mnist, novels)
        for algo in ("ssgd", "dpsgd")
    ]
    names = [line.split("|")[1].strip() for line in table.comparison(loaded).splitlines()[2:]]
    assert names == ["mnist: SSGD", "mnist: DPSGD, complete", "novels: SSGD", "novels: DPSGD, complete"]
    compared = Comparison(loaded)
    assert set(compared.differing) == {"task", "topology"}
    assert set(compared.by_task) == {"momentum", "optimizer", "decay"}


def test_learning_curves_have_a_panel_for_what_was_measured_on_the_way(tmp_path):
    """The legend does not cover any panel."""
    loaded = [write_run(tmp_path / task, task=task) for task in ("mnist", "novels")]
    for run in loaded:
        run.result["task"] = run.config["task"]
        run.metrics.append({"step": 60, "heldout_error_percent": 20.0})
    loaded[1].metrics.append({"step": 30, "heldout_error_percent": 40.0})
    figure = figures.learning_curves(loaded)
    shown = [(axes.get_title(), axes.get_ylabel()) for axes in figure.axes]
    assert shown == [("mnist", "training loss"), ("novels", "training loss"), ("novels", "held-out error %")]
    figure.canvas.draw()
    legend = figure.legends[0].get_window_extent()
    assert not any(legend.overlaps(axes.get_window_extent()) for axes in figure.axes)


def test_many_settings_have_a_panel_for_each_condition_and_none_is_covered(tmp_path, recwarn):
    """Of more than a dozen the legend had more room than the curves, and lay over them."""
    loaded = []
    for number in range(16):
        for algo in ("ssgd", "dpsgd"):
            folder = tmp_path / f"{algo}{number}"
            write_run(folder, algo, 0, 1.0, model_options={"a_long_name_for_the_width": number}, lr=0.1 * (1 + number))
            lines = [{"step": 10 * step, "train_loss": 1 / step} for step in (1, 2, 3)]
            if number:
                lines += [{"step": 10 * step, "heldout_error_percent": 90 / step} for step in (1, 2, 3)]
            (folder / "metrics.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
            loaded.append(runs.load(folder))
    figure = figures.learning_curves(loaded)
    figure.savefig(tmp_path / "curves.png")
    assert not recwarn.list
    assert [axes.get_ylabel() for axes in figure.axes] == ["training loss", *["held-out error %"] * 15]
    (legend,) = figure.legends
    assert [text.get_text() for text in legend.get_texts()] == ["SSGD", "DPSGD, complete"]
    box = legend.get_window_extent()
    for axes in figure.axes:
        its = axes.get_window_extent()
        assert its.height > figure.dpi and not box.overlaps(its)  # above an inch
        assert len(axes.get_lines()) == 2
    names = figures.error_by_learner(Comparison(loaded))
    names.savefig(tmp_path / "learners.png")
    assert not recwarn.list


def test_the_median_curve_matches_numpy_where_runs_end_early():
    whole = SimpleNamespace(curve=lambda _: (np.array([2, 3, 4]), np.array([1.0, 2.0, 3.0])))
    short = SimpleNamespace(curve=lambda _: (np.array([2, 3]), np.array([3.0, 6.0])))
    steps, median = figures.median_curve([whole, short], "loss")
    np.testing.assert_array_equal(steps, [2, 3, 4])
    np.testing.assert_array_equal(median, [2.0, 4.0, 3.0])
    steps, _ = figures.median_curve([whole, short, short], "loss")
    np.testing.assert_array_equal(steps, [2, 3])  # at step 4 only one run of three is left


def test_the_command_prints_the_table_and_names_bad_folders(tmp_path):
    write_run(tmp_path / "run")

    def report(*words):
        command = [python_with_pytorch(), "-m", "horovod_dpsgd.report", *words]
        return subprocess.run(command, capture_output=True, text=True, env=environment(), check=False)

    done = report(tmp_path / "run", "--figure", tmp_path / "curves.png")
    assert done.returncode == 0
    assert "DPSGD, complete" in done.stdout
    assert (tmp_path / "curves.png").stat().st_size > 1000
    wrong = report(tmp_path / "nothing")
    assert wrong.returncode != 0
    assert len(wrong.stderr.splitlines()) == 1


def test_the_command_leaves_out_what_is_no_run_that_ended(tmp_path, monkeypatch, capsys):
    """`runs/*` may match the folder of a failed start, a run that is still training, and a report page."""
    write_run(tmp_path / "run")
    for name in ("locked", "begun"):
        (tmp_path / name).mkdir()
    (tmp_path / "locked/.lock").touch()
    (tmp_path / "begun/metrics.jsonl").write_text('{"step": 1}\n')
    (tmp_path / "page.html").touch()
    others = [str(tmp_path / name) for name in ("begun", "locked", "page.html")]

    def report(*words):
        monkeypatch.setattr(sys, "argv", ["report", *words])
        report_command.main()

    report(*others, str(tmp_path / "run"))
    printed = capsys.readouterr()
    assert printed.out.count("|\n") == 3
    assert printed.err == f"skipped, without a finished run: {' '.join(others)}\n"
    with pytest.raises(SystemExit):
        report(*others)
    assert capsys.readouterr().err.endswith("error: none of 3 folders holds a finished run\n")


def test_an_interrupted_run_has_a_row_of_its_own_with_its_last_evaluation(tmp_path, monkeypatch, capsys):
    whole = write_run(tmp_path / "runs/whole").result
    for name, seed in ("evaluated", 1), ("early", 2):
        folder = write_run(tmp_path / "runs" / name, seed=seed).folder
        trained = {"steps": 40 // seed, "samples": 72_000 // seed, "epochs": 1.2 / seed, "ranks_per_learner": 2}
        missing = [{"learner": 3, "host": "host2", "steps": 20, "seconds": 7.2}]
        facts = whole | trained | {"ended": "interrupted", "heldout": None, "missing": missing}
        (folder / "result.json").unlink()
        (folder / "interrupted.json").write_text(json.dumps(facts))
    with (tmp_path / "runs/evaluated/metrics.jsonl").open("a") as metrics:
        print(json.dumps({"step": 30, "heldout_loss": 0.5, "heldout_error_percent": 12.5}), file=metrics)
    monkeypatch.setattr(sys, "argv", ["report", str(tmp_path / "runs"), f"--html={tmp_path}/page.html"])
    report_command.main()
    _, _, early, evaluated, finished, _, _, early_note, note, _ = capsys.readouterr().out.splitlines()
    assert all(cell in evaluated for cell in ("interrupted at step 40", "| 12.50", "| 72000"))
    assert "interrupted at step 20" in early and early_note.endswith("never evaluated") and "| 2.50" in finished
    assert note.startswith(f"{tmp_path}/runs/evaluated")
    of_run = ("72,000 samples", "1.2 epochs", "5 learners of 2 ranks", "step 40", "evaluated at step 30")
    of_absence = ("learner 3 on host2", "20 of 40 steps", "7 s")
    for fact in of_run + of_absence:
        assert fact in note
    assert note in (tmp_path / "page.html").read_text()
    with pytest.raises(runs.NoRun):  # experiments must not take it for a finished one
        runs.load(tmp_path / "runs/evaluated")
