"""A user's own network in all three programs, and the two examples of docs/own-models.md."""

import shutil
import sys
from pathlib import Path

import pytest
import torch
from conftest import REPOSITORY, error_line
from export.vision import heldout_loss, write_images
from support.inference_commands import evaluate, predict, refusal, train

from benchmarks import tasks
from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.training.config.command_recipe import recipe_of
from horovod_dpsgd.training.storage.export import model_folder, saved_model
from horovod_dpsgd.training.storage.run_folder import read_result

CONV_NET = REPOSITORY / "examples/own_network.py"
NETWORKS = """
from torch import nn
open("executed", "w").close()
def linear(classes, inputs=784):
    return nn.Sequential(nn.Flatten(), nn.Linear(inputs, classes))
def seven():
    return linear(7)
def nothing():
    pass
def bigram(vocabulary):
    from beside_the_network import table
    return table(vocabulary)
class Peeks(nn.Embedding):
    def __init__(self, vocabulary):
        super().__init__(vocabulary, vocabulary)
    def forward(self, tokens):
        return super().forward(tokens.roll(-1, 1))
"""


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch, cache):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    Path("net.py").write_text(NETWORKS)


def prepared(program, words):
    recipe = recipe_of(words.split(), REPOSITORY / f"benchmarks/{program}/recipes")
    return recipe, tasks.find(recipe.task)(recipe, True)


def exported(run):
    """Returns the variables that the run's loading code defines."""
    variables = {"folder": str(run / "export"), "state_dict": saved_model.load([run], None, False).weights}
    exec(model_folder.loading_code(run, single_file=True), variables)
    return variables


def test_the_example_network_is_trained_evaluated_and_exported(learners, tmp_path):
    model = f"{CONV_NET}:SmallConvNet"
    words = f"--recipe fine-tune-photos --data-dir {write_images(tmp_path)} --batch-size 9 --max-steps 30 --lr 0.02"
    words += f" --set model={model} --set model_options.width=6"
    recipe, task = prepared("cv", f"{words} --set data_options.image_size=16 --set data_options.workers=0")
    assert not recipe.freeze_batch_norm and not task.make_model().features[0][1].num_batches_tracked
    run = train(recipe, task, learners, tmp_path / "run")
    loss, usage = read_result(run)["heldout"]["loss"], exported(run)
    assert evaluate(run, "--model", model)["loss"] == loss and usage["model"].head.weight.shape == (3, 12)
    assert heldout_loss(tmp_path, usage).item() == pytest.approx(loss, rel=1e-4)
    assert [row["class"] for row in predict(run, "data/val", "--model", model)][::2] == ["heron", "otter", "wren"]


def test_a_language_model_is_exported_with_the_modules_that_it_imports(learners, tmp_path, capsys):
    Path("beside_the_network.py").write_text("from torch import nn\ntable = lambda size: nn.Embedding(size, size)")
    Path("text.txt").write_text("one two three\n" * 300)
    words = "--recipe novels-cpu --set task=text --data-dir text.txt --batch-size 4 --max-steps 30 --lr 0.5 --warmup 0"
    words += " --set data_options.vocabulary=300 --set data_options.block_size=8 --set model=net.py:"
    recipe, task = prepared("nlp", f"{words}bigram")
    run = train(recipe, task, learners, tmp_path / "run")
    loss = read_result(run)["heldout"]["loss"]
    assert evaluate(run, "--model=net.py:bigram")["loss"] == loss
    (row,) = predict(run, "--model=net.py:bigram", "--prompt=one", "--temperature=0", "--max-new-tokens=2")
    assert " two three" in row.values() and "later tokens" not in capsys.readouterr().err
    prepared("nlp", f"{words}Peeks")[1].make_model()
    assert "later tokens" in capsys.readouterr().err
    Path(sys.modules.pop("beside_the_network").__file__).unlink()
    usage = exported(run)
    one, two = usage["tokenizer"].encode("one two")
    assert usage["model"](torch.tensor(one)).argmax() == two


def test_a_file_that_only_a_run_names_is_not_executed(learners, tmp_path, monkeypatch, capsys):
    words = "--recipe mnist --synthetic --max-steps 1 --set model=net.py:linear --set model_options.inputs=784"
    run = train(*prepared("cv", words), learners, tmp_path / "run")
    monkeypatch.chdir(run)
    Path("net.py").write_text(f"{NETWORKS}# changed")
    shutil.copy("config.yaml", "copy.yaml")
    openings = ["--output . --resume", "--init-from .", "--recipe config.yaml", "--recipe copy.yaml"]
    for opening in openings:
        assert "--set model=net.py:linear" in error_line(RecipeError, prepared, "cv", opening)
    assert "--model" in refusal(evaluate, run) and "--model" in refusal(predict, run, write_images(tmp_path))
    assert "has trained net.py:linear" in refusal(evaluate, run, "--model=net.py:seven")
    for opening in openings:
        assert prepared("cv", f"{opening} --set model={tmp_path}/net.py:linear")[0].model_options == {"inputs": 784}
    assert not Path("executed").exists()
    evaluate(run, "--model=net.py:linear")
    assert Path("executed").exists() and "net.py has changed" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("model", "problem"),
    [
        ("net.py", "FILE.py:NAME is expected"),
        ("nets.py:linear", "with an existing file"),
        ("net.py:Linear", "it has linear, seven"),
        ("net.py:nothing", "not NoneType"),
        ("net.py:seven", "shape [2, 10], not [2, 7]"),
        ("net.py:bigram", "argument: 'vocabulary'"),
        ("net.py:linear --set model_options.depth=2", "argument 'depth'"),
        ("net.py:linear --set model_options.inputs=-1", "RuntimeError in line 5"),
        ("net.py:linear --set model_options.inputs=5", "cannot take an input of shape [2, 1, 28, 28]"),
    ],
)
def test_a_mistake_is_one_line_before_training(model, problem):
    words = f"--recipe mnist --synthetic --set model={model}"
    assert problem in error_line(RecipeError, lambda: prepared("cv", words)[1].make_model())


@pytest.mark.mpi
def test_the_regression_example_reaches_the_level_of_its_noise(mpirun, tmp_path):
    script = REPOSITORY / "examples/regression.py"
    printed = mpirun(2, script, "--output", tmp_path / "run").stdout
    result = read_result(tmp_path / "run")
    assert result["heldout"]["rmse"] == pytest.approx(0.1, abs=0.01)
    assert not result["diverged"] and "top-1" not in printed
    assert evaluate(tmp_path / "run", f"--task={script}:Curve")["rmse"] == pytest.approx(result["heldout"]["rmse"])
