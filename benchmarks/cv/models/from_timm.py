"""Models of the timm library, by their names on the hub: timm/resnet18.a1_in1k. timm is imported only for them."""

from typing import Any

from torch import nn

from benchmarks.cv.models.layers import Shape
from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.terminal.installed import require

PREFIX = "timm/"


def make(name: str, shape: Shape, options: dict[str, Any], pretrained: bool) -> nn.Module:
    """Return a model of timm, which fits pretrained weights to the shape. Raises RecipeError if it cannot."""
    if shape.width != 1:
        raise RecipeError(f"model {name} is timm's and has a fixed width: leave width at 1, not {shape.width}")
    timm, own_name = require("timm", f"model {name}"), name.removeprefix(PREFIX)
    fixed = {"num_classes": shape.classes, "in_chans": shape.channels}
    try:
        if getattr(timm.get_pretrained_cfg(own_name), "fixed_input_size", False):
            fixed["img_size"] = shape.image_size
        return timm.create_model(own_name, pretrained, **fixed, **options)
    except Exception as error:  # the network, the hub and the library raise many types
        raise RecipeError(f"model {name} cannot be made: {error}") from error


def statistics(name: str) -> tuple[tuple[float, ...], tuple[float, ...]]:
    """Return the mean and the standard deviation by which pixels were normalized for the pretrained weights."""
    config = require("timm", f"model {name}").get_pretrained_cfg(name.removeprefix(PREFIX))
    return config.mean, config.std
