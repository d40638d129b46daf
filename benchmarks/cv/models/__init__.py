"""Image models by name: `make("resnet18")`. Each architecture has a file; shared layers are in `layers`."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from pydantic import Field, PositiveInt
from torch import nn
from torch.overrides import TorchFunctionMode

from benchmarks import lora
from benchmarks.cv.models import (
    alexnet,
    densenet,
    efficientnet,
    from_timm,
    googlenet,
    imagenet,
    mlp,
    mobilenet,
    mobilenetv2,
    resnet,
    resnext,
    senet,
    shufflenet,
    vgg,
)
from benchmarks.cv.models.layers import Shape
from benchmarks.options import of_function, parse
from horovod_dpsgd.errors import RecipeError

__all__ = ["MODELS", "NAMES", "called", "check", "make", "statistics"]

# This project's models: for small images, of any width. Each function takes a Shape, and options as keywords.
MODELS: dict[str, Callable[..., nn.Module]] = {
    "mlp": mlp.mlp,
    "efficientnet-b0": efficientnet.efficientnet_b0,
    "efficientnet-b0-2019": efficientnet.efficientnet_b0_2019,
    "vgg19": partial(vgg.vgg_norm, 19),
    "resnet18": resnet.resnet18,
    "densenet121": densenet.densenet121,
    "mobilenet": mobilenet.mobilenet,
    "mobilenetv2": mobilenetv2.mobilenetv2,
    "shufflenet-g2": partial(shufflenet.shufflenet, 2),
    "shufflenet-g3": partial(shufflenet.shufflenet, 3),
    "googlenet": googlenet.googlenet,
    "resnext29-2x64d": partial(resnext.resnext29, 2, 64),
    "resnext29-32x4d": partial(resnext.resnext29, 32, 4),
    "senet18": senet.senet18,
    "vgg11-plain": vgg.vgg_plain(11),
    "vgg16-plain": vgg.vgg_plain(16),
    "alexnet-plain": alexnet.alexnet_plain,
}
SMALL = 64  # pixels per side: for larger images, names that both have mean torchvision's networks
NAMES = (*MODELS, *imagenet.PAPER)


class CommonOptions(lora.Tuning):
    """What `make` takes for every model."""

    classes: PositiveInt
    width: float = Field(gt=0)
    image_size: PositiveInt
    channels: PositiveInt


def make(
    name: str, classes: int = 10, width: float = 1.0, image_size: int = 32, channels: int = 3, **options: Any
) -> nn.Module:
    """Return a new model: logits [B, classes] from images [B, channels, image_size, image_size].

    name: one of `NAMES`, or the name of a classification model in torchvision. Some names exist in both, such as
    resnet18: above 64 pixels they mean torchvision's model, and "torchvision/resnet18" does at any size. "timm/NAME" is
    a model of timm.
    width: a factor on the numbers of channels.
    options: the keyword arguments of the model's function; `pretrained`: load torchvision's or timm's weights;
    `lora_rank`: freeze these, and train adapters and the output layer.

    Raises RecipeError, in one line, for an unknown name, an unknown or invalid option, and for a width or number of
    channels that a model of torchvision cannot have.
    """
    shape = Shape(classes, width, image_size, channels)
    for_all = {key: options.pop(key) for key in lora.Tuning.model_fields if key in options}
    common = parse(CommonOptions, "model_options", shape._asdict() | for_all)
    model = _without_adapters(name, shape, common.pretrained, options)
    return lora.adapted(model, common.lora_rank, head=lora.layers(model)[-1:])


def _without_adapters(name: str, shape: Shape, pretrained: bool, options: dict[str, Any]) -> nn.Module:
    if name.startswith(from_timm.PREFIX):
        return from_timm.make(name, shape, options, pretrained)
    if pretrained and not imagenet.is_known(name):
        raise RecipeError(f"model {name} has no pretrained weights: choose a classifier of torchvision's, or timm/NAME")
    build = None if pretrained else _own_model(name, shape.image_size)
    if build is None:
        if name not in imagenet.PAPER and not imagenet.is_known(name):
            known = ", ".join([*NAMES, "timm/NAME"])
            raise RecipeError(f"unknown model {name!r}: choose one of {known}, or a classifier of torchvision's")
        return imagenet.make(name, shape, options, pretrained)
    return build(shape, **dict(parse(of_function(build), "model_options", options)))


def check(
    name: str, classes: int = 10, width: float = 1.0, image_size: int = 32, channels: int = 3, **options: Any
) -> None:
    """Raise RecipeError if `make` would, or if images of this size are too small for the model.

    The random number generator is left as it was. Pretrained weights are downloaded if they are not in the cache.
    """
    real = options.get("pretrained") or name.startswith(from_timm.PREFIX)  # some of timm's read tensors' values
    with torch.no_grad(), torch.random.fork_rng(devices=[]) if real else _without_weights():
        model = make(name, classes, width, image_size, channels, **options).eval()
        if not real and _own_model(name, image_size):
            return  # it takes any size, and a first forward on the meta device takes seconds
        try:
            model(torch.zeros(1, channels, image_size, image_size))
        except (RuntimeError, ValueError, AssertionError) as error:
            raise RecipeError(f"model {name} cannot take images of {image_size} x {image_size}: {error}") from error


def called(name: str, image_size: int, pretrained: bool = False) -> str:
    """Return a model's name with its source, as two sources may use the same name."""
    owner, _, name_there = name.rpartition("/")
    owner = owner or ("this project" if not pretrained and _own_model(name, image_size) else "torchvision")
    return f"{owner}'s {'pretrained ' if pretrained else ''}{name_there}"


def statistics(name: str, channels: int) -> tuple[tuple[float, ...], tuple[float, ...]]:
    """Return the mean and the standard deviation of each channel that a model's pretrained weights expect."""
    mean, std = (from_timm if name.startswith(from_timm.PREFIX) else imagenet).statistics(name)
    return (mean, std) if len(mean) == channels else ((sum(mean) / len(mean),), (sum(std) / len(std),))


def _own_model(name: str, image_size: int) -> Callable[..., nn.Module] | None:
    """Return the function that builds this project's model of that name; None if the name means torchvision's."""
    return None if name in MODELS and image_size > SMALL and imagenet.is_known(name) else MODELS.get(name)


@contextmanager
def _without_weights() -> Iterator[None]:
    with torch.device("meta"), _WithoutInitialization():
        yield


class _WithoutInitialization(TorchFunctionMode):
    """Skips weight initialization. On the meta device it has no effect, but PyTorch would import sympy: seconds."""

    def __torch_function__(self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        draws = func in (torch.Tensor.uniform_, torch.Tensor.normal_)
        if draws or getattr(func, "__module__", None) == nn.init.__name__:
            return args[0] if args else kwargs["tensor"]
        return func(*args, **kwargs)
