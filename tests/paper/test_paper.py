"""`benchmarks/reproduce.py`: its commands are valid, and its tables and figures show what the runs contain."""

import csv
import functools
import io
import json
import math
import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest
import torch
from conftest import REPOSITORY, python_with_pytorch
from support.markdown_tables import cells_of

from benchmarks import landscape, model_costs, reproduce
from benchmarks.asr import speech_task
from benchmarks.common import lora
from benchmarks.common.options import parse
from benchmarks.cv import image_task, models
from benchmarks.cv.loading.datasets import DATA_SETS
from benchmarks.measurements.harness.mpi import mpirun
from benchmarks.nlp import encoder_task, language_task
from benchmarks.nlp import models as language_models
from benchmarks.paper import cv, dead_units, launch, measurement, mnist, published, tables
from benchmarks.paper.cells import SSGD
from benchmarks.paper.experiment import Outcomes
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.report import runs
from horovod_dpsgd.training.config import recipe_file
from horovod_dpsgd.training.config.command_recipe import read_recipe, recipe_of
from horovod_dpsgd.training.startup import cli

SCALES = ("cpu", "paper")


EXPERIMENTS = reproduce.EXPERIMENTS
PLACE = launch.Workspace(Path("runs"), ("mpirun", "-np", "{np}"), ("--data-dir", "somewhere"))


@pytest.mark.parametrize("scale", SCALES)
@pytest.mark.parametrize("name", EXPERIMENTS)
def test_every_command_is_one_that_the_script_takes(name, scale, monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    all_jobs = EXPERIMENTS[name].jobs(scale, [0, 1])
    assert all_jobs and len({job.name for job in all_jobs}) == len(all_jobs)
    jobs = EXPERIMENTS[name].jobs(scale, [0])  # other seeds change nothing else
    for job in jobs:
        if job.script == "benchmarks/landscape.py":
            check_landscape(job, jobs)
        elif job.script == "benchmarks/model_costs.py":
            given = model_costs.parser().parse_args(job.argv(PLACE))
            assert (given.output, given.scale) == (Path("runs/costs"), scale)
        else:
            check_training(job)


def check_training(job):
    given = cli.parser("", "mnist").parse_args(job.argv(PLACE))
    recipe = read_recipe(given, REPOSITORY / Path(job.script).parent / "recipes", "mnist")
    recipe.check_learners(job.learners)
    assert given.output == Path("runs") / job.name
    kind = Path(job.script).parent.name
    if kind == "asr":
        parse(speech_task.DataOptions, "data_options", recipe.data_options)
    if recipe.task == "passages":
        parse(encoder_task.DataOptions, "data_options", recipe.data_options)
        parse(encoder_task.ModelOptions, "model_options", recipe.model_options)
    elif recipe.model_options.get("pretrained"):  # its model would be downloaded
        parse((language_task if kind == "nlp" else image_task).DataOptions, "data_options", recipe.data_options)
        parse(lora.Tuning, "model_options", recipe.model_options)
    elif kind == "nlp":
        parse(language_task.DataOptions, "data_options", recipe.data_options)
        language_models.find(recipe.model, 300, 256, recipe.model_options)
    elif recipe.task in DATA_SETS:
        image_task.DataOptions.of(recipe)
        check_model(recipe.task, recipe.model, json.dumps(recipe.model_options))


@functools.cache
def check_model(task, model, options):
    data_set = DATA_SETS[task]
    models.check(model, data_set.classes, image_size=data_set.size, **json.loads(options))


def check_landscape(job, jobs):
    """The job comes after the runs that it needs, and declares the files that the script writes."""
    given = landscape._parser().parse_args(job.argv(PLACE))
    landscape._options(given)
    before = {Path("runs") / each.name for each in jobs[: jobs.index(job)]}
    assert given.folders and set(given.folders) <= before
    assert given.output == Path("runs") / job.name
    assert (job.files, job.ended) == ((f"{given.what}.jsonl",), f"{given.what}.svg")


def test_every_numbered_table_and_figure_that_the_paper_names_has_its_command():
    figures_ = {f"figure-{name}" for name in ("1a", "1b", "1c", 2, 3, 4, 9, 10)}
    tables = {f"table-{number}" for number in (1, 2, 3, 4, 5, 6, 9, 10)}
    others = {"cifar10", "noise-injection", "runtime", "lamb", "landscape", "hessian", "progression"}
    assert figures_ | tables | others <= set(reproduce.EXPERIMENTS)


def test_runs_of_the_same_name_are_the_same_run():
    """Experiments share run folders by name."""
    for scale in SCALES:
        by_name = {}
        for experiment in EXPERIMENTS.values():
            for job in experiment.jobs(scale, [0]):
                assert by_name.setdefault((experiment.runs, job.name), job) == job


def test_the_paper_s_rates_are_those_of_its_tables():
    """Section 4.1: AlexNet has rate 0.32 at batch 8192, which is 32x. Table 1: 8x at batch 2048, 16x at batch 4096."""
    table_1 = {(cell.net, dict(cell.row)["batch"]): cell.x for cell in EXPERIMENTS["table-1"].paper}
    assert [table_1[cv.ALEXNET, batch] for batch in ("256", "2048", "4096", "8192")] == [1, 8, 16, 32]
    given = cli.parser("", "mnist").parse_args(list(EXPERIMENTS["table-3"].paper[0].job(0).arguments))
    recipe = recipe_file.load(given.recipe, REPOSITORY / "benchmarks/cv/recipes", {"lr_scale": given.lr_scale})
    assert (recipe.lr, recipe.batch_size, recipe.warmup_from) == (pytest.approx(0.32), 8192, 0.01)


@pytest.mark.parametrize("scale", SCALES)
@pytest.mark.parametrize("name", ["layer-norm-init", "mixed-moments"])
def test_language_ablations_change_one_key_of_runs_that_table_5_has(name, scale):
    shared = {job.name for job in EXPERIMENTS["table-5"].jobs(scale, [0])}
    jobs = EXPERIMENTS[name].jobs(scale, [0])
    own = [job for job in jobs if job.name not in shared]
    assert len(own) == len(jobs) / 2
    for job in own:
        given = cli.parser("", "").parse_args(list(job.arguments))
        changed = read_recipe(given, REPOSITORY / "benchmarks/nlp/recipes", "").model_dump()
        given.set = []
        plain = read_recipe(given, REPOSITORY / "benchmarks/nlp/recipes", "").model_dump()
        other = {"ones": "normal", "normal": "ones"}[plain["model_options"]["layer_norm_init"]]
        gains = {"model_options": plain["model_options"] | {"layer_norm_init": other}}
        expected = gains if name == "layer-norm-init" else {"mix_moments": True}
        assert {key: value for key, value in changed.items() if plain[key] != value} == expected


def write_run(folder, cell, seed, error, diverged=False):
    job = cell.job(seed)
    config = recipe_of(job.arguments, (REPOSITORY / job.script).parent / "recipes").model_dump(mode="json")
    folder = folder / job.name
    folder.mkdir(parents=True)
    algo = "dpsgd" if cell.method.style.startswith("dpsgd") else cell.method.style.removesuffix("-lamb")
    result = {
        "algo": algo, "topology": "matching" if algo == "dpsgd" else None, "learners": cell.learners, "seed": seed,
        "global_batch": 512, "lr": 0.0125 * cell.x if cell.net != mnist.MLP else 1.0,
        "data": "CIFAR-10", "chance_loss": math.log(10),
        "heldout": {"loss": None if error is None else 1.0, "error_percent": error}, "diverged": diverged,
        "optimizer": "sgd", "git": "abc", "versions": {"torch": "2"}, "config": config,
        "steps": 40, "bytes_sent_per_step": 5e6,
    }  # fmt: skip
    (folder / "result.json").write_text(json.dumps(result))
    lines = [{"step": step, "heldout_error_percent": 90 - step, "heldout_loss": 2 - step / 20} for step in (10, 20)]
    (folder / "metrics.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    return runs.load(folder)


@pytest.fixture
def outcomes(tmp_path):
    """SSGD collapses with one of two seeds at 16x, and with both at 32x. DPSGD never does. 4x and 64x have no runs."""
    cells = EXPERIMENTS["table-3"].cpu
    loaded = []
    for cell in cells:
        if cell.net == cv.PLAIN and 4 < cell.x <= 32:
            for seed in (0, 1):
                lost = cell.method == SSGD and cell.x >= 16 and (seed == 0 or cell.x == 32)
                loaded.append(write_run(tmp_path, cell, seed, None if lost else 40.0 + seed, lost))
    return Outcomes(cells, launch.JobResults(loaded), tmp_path)


def test_the_table_shows_medians_ranges_and_collapses(outcomes):
    rows = [cells_of(line) for line in tables.results_table(outcomes, tables.ACCURACY).splitlines()]
    assert rows[0] == ["network", "batch", "lr scale", "lr", "SSGD", "DPSGD"]
    by_rate = {row[2]: row[3:] for row in rows[2:] if row[0] == cv.PLAIN.label}
    assert by_rate["32x"] == ["0.4", "10.00 (10.00 - 10.00), 2 of 2 collapsed", "59.50 (59.00 - 60.00)"]
    assert by_rate["16x"] == ["0.2", "34.50 (10.00 - 59.00), 1 of 2 collapsed", "59.50 (59.00 - 60.00)"]
    assert by_rate["4x"] == ["-", "-", "-"]


def test_the_largest_stable_rate_is_below_the_first_collapse(tmp_path):
    cells = EXPERIMENTS["table-3"].cpu
    of_plain = [cell for cell in cells if cell.net == cv.PLAIN and cell.x <= 32]
    loaded = [write_run(tmp_path, cell, 0, 40.0, cell.method == SSGD and cell.x == 16) for cell in of_plain]
    rows = [
        cells_of(line)
        for line in tables.limits_table(
            Outcomes(of_plain, launch.JobResults(loaded), tmp_path), tables.ACCURACY
        ).splitlines()
    ]
    assert rows[2:] == [[cv.PLAIN.label, "8x (not 16x)", "32x, the last tried"]]  # SSGD did not collapse at 32x


def test_a_run_that_learns_little_has_failed_too(tmp_path):
    """The best accuracy is 60 %, and guessing gives 10 %. A run below 35 %, halfway between them, has failed."""
    cells = [cell for cell in EXPERIMENTS["table-3"].cpu if cell.net == cv.PLAIN]
    errors = {8: 40.0, 16: 64.0, 32: 66.0}
    loaded = [write_run(tmp_path, cell, 0, errors.get(cell.x, 50.0)) for cell in cells if cell.method == SSGD]
    row = cells_of(
        tables.limits_table(Outcomes(cells, launch.JobResults(loaded), tmp_path), tables.ACCURACY).splitlines()[2]
    )
    assert row == [cv.PLAIN.label, "16x (not 32x)", "-"]


# One of each kind of report
@pytest.mark.parametrize("name", ["table-10", "figure-1c", "figure-3", "figure-10", "table-2"])
def test_the_stored_runs_give_the_stored_report(name, reproduced, tmp_path):
    stored = REPOSITORY / "results" / EXPERIMENTS[name].runs
    reproduced(name, "--seeds", "3", "--report-only", "--keep", str(stored / "raw"), "--results", str(tmp_path))
    text, expected = ((folder / f"{name}.md").read_text().partition("Command: ")[0] for folder in (tmp_path, stored))
    assert text == expected
    drawn = re.findall(r"!\[.*\]\((.*)\)", text)
    assert drawn and all((tmp_path / file).stat().st_size > 5000 for file in drawn)


def test_the_stored_runs_of_fine_tuning_are_those_of_todays_recipes(tmp_path):
    name = "pretrained-encoder"
    experiment, stored = EXPERIMENTS[name], REPOSITORY / "results/pretrained"
    jobs = experiment.jobs("cpu", range(3))
    loaded = launch.load_existing(jobs, launch.Workspace(tmp_path, (), ("--amp",), keep=stored / "raw"))
    assert len(loaded.runs) == len(jobs)
    assert (stored / f"{name}.md").read_text().startswith(experiment.report("cpu", loaded, tmp_path))


@pytest.mark.parametrize(
    ("task", "heading", "place"), [("mnist", "rate", "1"), ("cifar10", "rate", "16x"), ("novels", "warm-up", "25")]
)
def test_ways_of_mixing_are_compared_by_loss_and_bytes(task, heading, place, tmp_path):
    cells = EXPERIMENTS[f"mixing-{task}"].cpu
    loaded = [write_run(tmp_path, cell, seed, 30.0 + seed) for cell in cells for seed in (0, 1)]
    text = EXPERIMENTS[f"mixing-{task}"].report("cpu", launch.JobResults(loaded), tmp_path)
    header, _, *rows = [cells_of(line) for line in text.splitlines() if line.startswith("|")]
    assert header[0] == heading
    assert rows[0] == [place, "SSGD", "2", "1.50 (1.50 - 1.50)", "1.00 (1.00 - 1.00)", "1.00 (1.00 - 1.00)", "200"]
    assert [row[1] for row in rows] == [cell.method.label for cell in cells]


def test_possible_causes_are_compared_on_each_network_that_has_runs(tmp_path):
    cells = [cell for cell in EXPERIMENTS["mechanism"].cpu if cell.net.recipe == "cifar10-cpu"]
    text = EXPERIMENTS["mechanism"].report(
        "cpu", launch.JobResults([write_run(tmp_path, cell, 0, 30.0) for cell in cells]), tmp_path
    )
    rows = [cells_of(line) for line in text.splitlines() if line.startswith("|")][2:]
    assert rows[0] == [cv.PLAIN.label, "batch 1024, rate 16x", "SSGD", "1", "1.00"]
    assert len(rows) == len(cells)
    assert (tmp_path / "mechanism.png").stat().st_size > 5000


@pytest.mark.parametrize(
    ("name", "number", "some", "values"),
    [
        ("table-1", 3 * 7, {"network": "AlexNet", "batch": "256", "rate": "1x", "method": "SSGD"}, [43.69]),
        ("table-3", 3 * 8, {"network": "VGG11", "batch": "8192", "rate": "16x", "method": "DPSGD"}, [37.954]),
        ("table-2", 2 * 6, {"network": "SWB-2000", "batch": "4096", "method": "DPSGD"}, [1.47]),
        ("table-4", 8 + 2 * 8, {"network": "SWB-300", "batch": "8192", "lr": "0.8"}, [10.37, 1.80]),
        ("table-5", 2 * 6, {"warm-up": "75", "method": "DPSGD"}, [3.06]),
        ("figure-2", 3, {"algo": "ssgd-star"}, [5.7]),
    ],
)
def test_the_paper_s_numbers_are_lines_too(name, number, some, values):
    lines = published.numbers(name)
    assert len(lines) == number and published.ENTRIES.keys() <= EXPERIMENTS.keys()
    found = [line for line in lines if some.items() <= line.items()]
    assert [line.get("heldout_loss", line.get("heldout_error_percent")) for line in found] == values


def test_the_csv_has_a_line_for_each_run_and_each_number_of_the_paper_s(outcomes):
    loaded = [run for runs in outcomes.runs.values() for run in runs]
    experiment = EXPERIMENTS["table-3"]
    lines = list(csv.DictReader(io.StringIO(experiment.csv("cpu", loaded))))
    assert len(lines) == len(loaded) + len(published.numbers("table-3")) == 12 + 24
    lost = next(line for line in lines if line["source"] == loaded[0].folder.name)
    assert list(lost)[:5] == ["source", "network", "batch", "rate", "method"]
    assert [lost[key] for key in ("network", "batch", "rate", "method", "seed", "learners", "diverged")] == [
        "VGG11, narrow", "1024", "32x", "SSGD", "0", "16", "True",
    ]  # fmt: skip
    assert lost["heldout_loss"] == lost["heldout_error_percent"] == ""
    held = next(line for line in lines if line["source"] == loaded[-1].folder.name)
    assert (held["heldout_error_percent"], held["lr"], held["epochs"]) == ("41.0", "0.1", "")


def test_reproduce_writes_the_table_and_the_csv_of_runs_that_were_kept(tmp_path, monkeypatch):
    cells = EXPERIMENTS["table-3"].cpu
    for cell in cells:
        write_run(tmp_path / "kept", cell, 0, 40.0)
    words = ["table-3", "--seeds", "1", "--data-dir", "DIR", "--keep", str(tmp_path / "kept")]
    words += ["--runs", str(tmp_path / "runs"), "--results", str(tmp_path)]
    monkeypatch.setattr(sys, "argv", ["reproduce.py", *words])
    reproduce.main()
    assert "| VGG11, narrow    | 1024  | 32x      | 0.4  | 60.00 | 60.00 |" in (tmp_path / "table-3.md").read_text()
    lines = list(csv.DictReader((tmp_path / "table-3.csv").open()))
    assert len([line for line in lines if line["source"] != "paper" and line["seed"] == "0"]) == len(cells)


def test_a_report_says_which_commits_would_not_give_the_code_that_ran(tmp_path, monkeypatch):
    git = ["git", "-C", str(tmp_path), "-c", "user.name=test", "-c", "user.email=test"]
    subprocess.run([*git, "init", "-q"], check=True)
    subprocess.run([*git, "commit", "-q", "--allow-empty", "-m", "first"], check=True)
    head = subprocess.check_output([*git, "rev-parse", "HEAD"], text=True).strip()
    monkeypatch.setattr(reproduce, "REPOSITORY", tmp_path)
    loaded = [write_run(tmp_path, EXPERIMENTS["table-3"].cpu[0], seed, 40.0) for seed in (0, 1)]
    loaded[0].result["git"] = f"{head} then {head}-dirty"  # a run that was resumed
    loaded[1].result["git"] = "000000000000"
    commits = f"Commits: 000000000000 (not in this history), {head}, {head} with uncommitted changes."
    assert commits in reproduce._provenance(loaded)


def test_a_report_can_be_made_of_what_has_been_run_so_far(tmp_path, monkeypatch, capsys):
    words = ["table-3", "--seeds", "2", "--report-only", "--keep", str(tmp_path / "kept"), "--results", str(tmp_path)]
    monkeypatch.setattr(sys, "argv", ["reproduce.py", *words, "--runs", str(tmp_path / "runs")])
    with pytest.raises(SystemExit):
        reproduce.main()
    assert re.search(r"no run of table-3 has a result in .*kept", capsys.readouterr().err)
    write_run(tmp_path / "kept", EXPERIMENTS["table-3"].cpu[0], 1, 40.0)
    reproduce.main()
    text = (tmp_path / "table-3.md").read_text()
    rows = [cells_of(line) for line in text.splitlines()]
    assert ["VGG11, narrow", "1024", "64x", "0.8", "60.00", "-"] in rows
    assert ["VGG11, narrow", "1024", "32x", "-", "-", "-"] in rows
    # The command in the report also makes the runs
    assert "Command: `python benchmarks/reproduce.py table-3 --seeds 2 --keep " in text and "--report-only" not in text


@pytest.mark.parametrize(
    ("name", "names", "numbers"),
    [
        ("mnist-recipes", ["3,000 steps", "DPSGD"], ["0.70", "-"]),
        ("mnist-adpsgd", ["AD-PSGD, matching, learner 0 slowed 4x"], ["0.50", "25 / 0 / 0 / 75", "0.25"]),
    ],
)
def test_variants_on_mnist_have_a_row_and_a_line_of_the_same_name(name, names, numbers, tmp_path):
    run = write_run(tmp_path, EXPERIMENTS[name].cpu[-1], 0, 3.0)
    run.result.update(consensus_distance=0.5, staleness={"0": 1, "5": 3}, steps_by_learner=[10, 70])
    run.metrics.append({"step": 30, "train_loss_max": 0.7})
    text = EXPERIMENTS[name].report("cpu", launch.JobResults([run]), tmp_path)
    assert cells_of(text.splitlines()[2]) == [*names, "1", "0", "3.00", *numbers]
    assert f',mlp,"{names[0]}",' in EXPERIMENTS[name].csv("cpu", [run])


def test_shorter_warm_ups_are_harder(tmp_path):
    cells = [cell for cell in EXPERIMENTS["table-5"].cpu if cell.method == SSGD]
    loaded = [write_run(tmp_path, cell, 0, 40.0, cell.x == 10) for cell in cells]
    outcomes = Outcomes(cells, launch.JobResults(loaded), tmp_path)
    assert (
        cells_of(tables.limits_table(outcomes, tables.LOSS, harder_upwards=False).splitlines()[2])[1] == "25 (not 10)"
    )


def test_the_best_noise_is_that_of_the_highest_median(tmp_path):
    cells = EXPERIMENTS["noise-injection"].cpu
    noisy = [cell for cell in cells if cell.method.style == "ssgd-star"]
    by_cell = {cell: [write_run(tmp_path, cell, 0, 80.0 - 5 * (cell is noisy[2]))] for cell in cells}
    shown = [run for cell, (run,) in by_cell.items() if cell is noisy[2] or cell not in noisy]
    assert len(shown) == 3 and tables.ACCURACY.with_best_noise(list(by_cell.values())) == shown
    assert tables.LOSS.with_best_noise([]) == []


@pytest.fixture
def reproduced(tmp_path, monkeypatch, capsys):
    """reproduced(words...): runs `reproduce.py words...` in `tmp_path` and returns its output."""
    monkeypatch.chdir(tmp_path)

    def run(*words):
        monkeypatch.setattr(sys, "argv", ["reproduce.py", *words])
        reproduce.main()
        return capsys.readouterr().out

    return run


def test_reproduce_lists_every_experiment_and_prints_commands(reproduced, tmp_path):
    listed = reproduced("list").splitlines()
    assert set(reproduce.EXPERIMENTS) <= {line.split(" ")[0] for line in listed}
    assert max(map(len, listed)) <= 120
    script = [python_with_pytorch(), str(REPOSITORY / "benchmarks/reproduce.py"), "list"]
    done = subprocess.run(script, capture_output=True, text=True, check=True, cwd=tmp_path)  # without PYTHONPATH
    assert done.stdout.splitlines() == listed
    (line,) = (line for line in listed if line.startswith("table-3 "))
    assert line.split()[3:6] == [str(len(EXPERIMENTS["table-3"].cpu)), "/", "24"]
    (line,) = (line for line in listed if line.startswith("figure-2 "))
    assert "  figure-2  " in line  # the folder with its report
    lines = reproduced("figure-2", "--dry-run", "--seeds", "2").splitlines()
    assert len(lines) == 2 * (2 + len(mnist.NOISE_GRID))
    assert all(" -np 5 " in line for line in lines)
    assert not list(tmp_path.iterdir())


def test_reproduce_prints_what_a_cluster_is_to_run(reproduced):
    words = ["table-3", "--scale", "paper", "--dry-run", "--data-dir", "imagenet", "--seeds", "1"]
    lines = reproduced(*words, "--launcher", "srun -n {np}", "--", "--device", "cuda").splitlines()
    assert len(lines) == 3 * 4 * 2
    assert all(
        line.startswith("srun -n 16 ") and "--data-dir imagenet --device cuda --output" in line for line in lines
    )


@pytest.mark.parametrize(
    ("words", "complaint"),
    [
        (["table-33"], "unknown table-33"),
        (["table-3"], "table-3 needs --data-dir"),
        (["table-3", "--demo", "--data-dir", "x"], "table-3 has no --demo"),
        (["figure-2", "table-3"], "table-3 needs --data-dir"),  # and figure-2 must not start
        (["table-2"], "what it may hold: docs/acoustic-models.md"),
        (["figure-2", "--seeds", "0"], "argument --seeds: '0'"),
        (["figure-2", "--launcher", "srun 'x"], "--launcher srun 'x: No closing quotation"),
    ],
)
def test_reproduce_says_what_is_wrong(words, complaint, reproduced, capsys):
    with pytest.raises(SystemExit) as ended:
        reproduced(*words)
    assert ended.value.code == 2
    said = capsys.readouterr().err
    assert complaint in said and said.count("\n") == 1


def test_every_job_of_the_paper_s_scale_of_runtime_runs_on_gpus():
    for job in EXPERIMENTS["runtime"].jobs("paper", [0]):
        recipe = recipe_of([*job.arguments, "--device", "cuda"], REPOSITORY / "benchmarks/cv/recipes")
        assert recipe.device == "cuda"


def test_seeds_on_other_data_make_no_median(tmp_path):
    made = [write_run(tmp_path, EXPERIMENTS["table-3"].cpu[0], seed, 40.0) for seed in range(2)]
    launch.check_same_data(made)
    made[1].result["data"] = "other pictures"
    with pytest.raises(UserError, match=r"was trained on CIFAR-10, and .* on other pictures"):
        launch.check_same_data(made)


def test_pictures_that_are_kept_are_of_the_runs_that_are_kept(tmp_path):
    run = launch.Job("run", "train.py", 1, ())
    picture = measurement.of_landscape("here", "contour", 0, (run,), 1)
    place = launch.Workspace(tmp_path / "runs", ("mpirun",), keep=tmp_path / "keep")
    for file in ("keep/run/result.json", "keep/here-contour-seed0/contour.jsonl", "runs/run/result.json"):
        assert (picture.found(place) is not None) == (file == "runs/run/result.json")
        (tmp_path / file).parent.mkdir(parents=True)
        (tmp_path / file).write_text("{}")
    assert picture.found(place) == tmp_path / "keep/here-contour-seed0"
    assert picture.skip_reason(place) == "run ended before the first checkpoint"
    (tmp_path / "runs/run/result.json").write_text('{"another": 1}')
    assert picture.found(place) is None


@dataclass(frozen=True)
class Touch(launch.Job):
    """A job that writes the file `points`, and then either the file `done`, which marks it as complete, or fails."""

    def found(self, place):
        folder = place.folder / self.name
        return folder if (folder / "done").exists() else None

    def resume_argv(self, place):
        return [str(place.folder / self.name)]

    def load(self, folder, place):
        return (folder / "points").read_text()


@pytest.mark.parametrize("together", [1, 2, 4])
def test_a_run_that_fails_holds_up_no_other(tmp_path, together):
    script = tmp_path / "touch.py"
    script.write_text(
        "import pathlib, sys\n"
        "folder = pathlib.Path(sys.argv[1])\n"
        "folder.mkdir(parents=True)\n"
        "(folder / 'points').write_text('some')\n"
        "sys.exit(1) if 'bad' in folder.name else (folder / 'done').touch()\n"
    )
    jobs = [Touch(name, str(script), 1, (), files=("points",), ended="done") for name in ("a", "bad", "c", "d", "e")]
    with pytest.raises(SystemExit, match="failed, see above: bad "):
        launch.run_all(jobs, launch.Workspace(tmp_path / "runs", (), keep=tmp_path / "keep", together=together))
    assert sorted(path.name for path in (tmp_path / "keep").iterdir()) == ["a", "c", "d", "e"]


@pytest.mark.mpi
def test_several_runs_in_one_launch_are_those_of_launches_of_their_own(loaded_python, monkeypatch, tmp_path):
    monkeypatch.setattr(sys, "executable", loaded_python)
    common = (
        "--recipe",
        "mnist",
        "--synthetic",
        "--max-steps",
        "3",
        "--batch-size",
        "40",
        "--log-every",
        "1",
        "--checkpoint-every",
        "0",
    )
    algorithms = {"ssgd": "ssgd", "dpsgd": "dpsgd", "adpsgd": "adpsgd", "ssgd again": "ssgd"}
    jobs = [launch.Job(name, "benchmarks/cv/train.py", 2, ("--algo", of, *common)) for name, of in algorithms.items()]
    launcher = tuple(mpirun("{np}"))
    together = launch.run_all(jobs, launch.Workspace(tmp_path / "together", launcher, together=4)).runs
    alone = launch.run_all(jobs[1:2], launch.Workspace(tmp_path / "alone", launcher)).runs
    assert [run.result["algo"] for run in together] == list(algorithms.values())
    assert together[3].result["heldout"] == together[0].result["heldout"]
    assert together[1].result["heldout"] == alone[0].result["heldout"]
    np.testing.assert_array_equal(together[1].curve("train_loss"), alone[0].curve("train_loss"))


def test_dead_units_are_those_no_input_activates():
    model = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.ReLU(), torch.nn.Linear(4, 4), torch.nn.ReLU())
    torch.nn.init.constant_(model[0].bias, -100.0)  # the first layer is dead for every input, so the second gets 0
    torch.nn.init.constant_(model[2].bias, 1.0)
    assert dead_units.dead_share(model, torch.rand(10, 3)) == 0.5
