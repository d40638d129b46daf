"""The rows of test_export.py for image classifiers."""

from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
import torchvision
from support.hub import weights_or_skip
from support.images import write

from export.row import Row

SHORT = {"optimizer": "adamw", "lr": 0.001, "batch_size": 4, "max_steps": 3}
LORA = {"pretrained": True, "lora_rank": 2}


def write_images(folder, classes=("heron", "otter", "wren"), shape=(40, 52, 3), brightest=255):
    """Writes three images of each class to train/ and two to val/."""
    numbers, dtype = np.random.default_rng(0), np.min_scalar_type(brightest)
    for part, count in (("train", 3), ("val", 2)):
        for label, name in enumerate(classes):
            for number in range(count):
                pixels = numbers.integers(0, brightest * (label + 1) // len(classes), shape, dtype)
                write(folder / "data" / part / name / f"{number}.png", pixels)
    return folder / "data"


def folder_recipe(folder, model, model_options, images=None, **data_options):
    data = {"task": "folder", "data_dir": write_images(folder, **images or {})}
    return SHORT | data | {"model": model, "model_options": model_options, "data_options": data_options}


def own_model(folder, model="vgg11-plain", **images):
    return folder_recipe(folder, model, {"width": 0.25}, images, image_size=16)


def cifar(folder, size, pretrained):
    data = {"task": "cifar10", "data_dir": write_images(folder, "abcdefghij", (32, 32, 3))}
    model = {"model": saved_by_timm(folder, "test_resnet"), "model_options": LORA} if pretrained else {"model": "mlp"}
    return SHORT | data | model | {"data_options": {"image_size": size}}


def saved_by_timm(folder, architecture, **arguments):
    timm = pytest.importorskip("timm")
    model = timm.create_model(architecture, **arguments)
    timm.models.save_for_hf(model, folder / "base", model_args=arguments, safe_serialization=True)
    return f"timm/local-dir:{folder}/base"


def distilled_deit(folder, model_options):
    model = saved_by_timm(folder, "deit_tiny_distilled_patch16_224", depth=1, embed_dim=12)
    return folder_recipe(folder, model, model_options, image_size=32)


def of_torchvision(folder, name, model_options, size=32, **arguments):
    """Random weights in torchvision's cache stand in for the published ones."""
    file = folder / "torch/hub/checkpoints" / Path(torchvision.models.get_model_weights(name).DEFAULT.url).name
    file.parent.mkdir(parents=True)
    torch.save(torchvision.models.get_model(name, **arguments).state_dict(), file)
    return folder_recipe(folder, name, model_options, image_size=size, in_memory=True) | {"max_steps": 20}


def published(folder, model_options):
    weights_or_skip(name := "timm/resnet18.a1_in1k")
    return folder_recipe(folder, name, model_options, image_size=64)


def heldout_loss(folder, variables, by_timm=False):
    import torch

    model, transform = variables["model"], variables["transform"]
    if by_timm:
        import timm

        transform = timm.data.create_transform(**timm.data.resolve_data_config(model=model))
        assert model.pretrained_cfg["label_names"] == variables["classes"]
    files = sorted(folder.glob("data/val/*/*"))
    images = torch.stack([transform(variables["read_image"](file)) for file in files])
    labels = torch.tensor([variables["classes"].index(file.parent.name) for file in files])
    return torch.nn.functional.cross_entropy(model(images), labels)


def row(name, prepare, *arguments, outputs=("exported",), slow=False, by_timm=False, **keywords):
    def recipe(folder):
        return prepare(folder, *arguments, **keywords)

    return Row(name, "cv", recipe, heldout_loss, outputs, {"by_timm": by_timm}, tolerance=1e-5, slow=slow)


BOTH = ("exported", "model.pt")
slow_row = partial(row, outputs=BOTH, slow=True)
ROWS = [
    row("own model, transparent images", own_model, shape=(20, 30, 4), outputs=("exported", "model.safetensors")),
    row("timm", distilled_deit, {"pretrained": True}, by_timm=True, outputs=BOTH),
    row("timm, LoRA, two heads", distilled_deit, LORA, outputs=BOTH),
    slow_row("torchvision, LoRA", of_torchvision, "squeezenet1_1", LORA),
    slow_row("own model, 12 bits", own_model, "efficientnet-b0", shape=(20, 30), brightest=4095),
    slow_row("CIFAR, pooled", cifar, 16, pretrained=False),
    slow_row("CIFAR, enlarged, LoRA", cifar, 48, pretrained=True),
    slow_row("torchvision, transform_input", of_torchvision, "googlenet", {"pretrained": True}, init_weights=False),
    slow_row("torchvision, reads its version", of_torchvision, "mnasnet0_5", {"pretrained": True}),
    slow_row("torchvision, LoRA, Swin", of_torchvision, "swin_t", LORA),
    slow_row("published timm", published, {"pretrained": True}, by_timm=True),
    slow_row("published timm, LoRA", published, LORA),
]
