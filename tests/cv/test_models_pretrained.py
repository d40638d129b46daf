"""Image models begin with the weights of torchvision or timm, and get the pixels that these expect."""

import sys
from pathlib import Path

import pytest
import torch
import torchvision
from conftest import error_line
from safetensors.torch import load_file
from support.hub import weights_or_skip

from benchmarks.cv import models
from benchmarks.cv.image_task import ImageTask
from horovod_dpsgd.errors import RecipeError, UserError
from horovod_dpsgd.training import Recipe


def changed(model, weights) -> set[str]:
    """The layers of the model that do not have these weights."""
    return {key.rpartition(".")[0] for key, value in model.state_dict().items() if not value.equal(weights[key])}


@pytest.mark.parametrize(("name", "head"), [("resnet18", "fc"), ("squeezenet1_1", "classifier.1")])
def test_torchvisions_weights_are_kept_but_for_the_head(tmp_path, monkeypatch, name, head):
    """Random weights in torchvision's cache stand in for the published ones."""
    monkeypatch.setenv("TORCH_HOME", str(tmp_path))
    file = tmp_path / "hub/checkpoints" / Path(torchvision.models.get_model_weights(name).DEFAULT.url).name
    file.parent.mkdir(parents=True)
    torch.save(weights := torchvision.models.get_model(name).state_dict(), file)
    model = models.make(name, classes=3, pretrained=True)
    assert changed(model, weights) == {head}
    assert model(torch.zeros(2, 3, 32, 32)).shape == (2, 3)
    assert not changed(models.make(name, classes=1000, pretrained=True), weights)
    file.write_bytes(b"")
    assert f"{file.name} into {file.parent}" in error_line(RecipeError, models.check, name, pretrained=True)


def test_a_task_has_timms_weights_and_their_normalisation():
    pytest.importorskip("timm")
    name = "timm/resnet18.a1_in1k"
    weights = load_file(weights_or_skip(name))
    options = {"model_options": {"pretrained": True}, "data_options": {"image_size": 48}}
    task = ImageTask(Recipe(task="cifar10", synthetic=True, model=name, lr=1, max_steps=1, batch_size=2, **options))
    assert task.network == "timm's pretrained resnet18.a1_in1k"
    assert changed(task.make_model(), weights) == {"fc"}
    black = task.normalized(torch.zeros(1, 3, 32, 32, dtype=torch.uint8))
    assert black.shape == (1, 3, 48, 48)
    assert black[0, :, 0, 0].tolist() == pytest.approx([-0.485 / 0.229, -0.456 / 0.224, -0.406 / 0.225])


def test_timms_transformers_take_other_sizes_and_gray_images():
    pytest.importorskip("timm")
    assert models.make("timm/test_vit", classes=3, channels=1)(torch.zeros(2, 1, 32, 32)).shape == (2, 3)
    assert models.statistics("timm/test_vit", channels=1) == ((0.5,), (0.5,))
    assert "Unknown model" in error_line(RecipeError, models.check, "timm/none")


def test_what_has_no_pretrained_weights_is_refused(monkeypatch):
    assert "senet18 has no pretrained weights" in error_line(RecipeError, models.check, "senet18", pretrained=True)
    monkeypatch.setitem(sys.modules, "timm", None)
    assert "pip install timm" in error_line(UserError, models.check, "timm/resnet18")
