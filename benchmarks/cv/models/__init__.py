"""Image models by name: `make("resnet18")`. Each architecture has a file; shared layers are in `layers`."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import torch
from pydantic import Field, PositiveInt
from torch import nn
from torch.overrides import TorchFunctionMode

from benchmarks.common import lora, network_source
from benchmarks.common.network_source import call_code
from benchmarks.common.options import of_function, parse
from benchmarks.common.own_network import OwnNetwork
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
from benchmarks.cv.models.spec import Spec
from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.terminal.installed import require
from horovod_dpsgd.training import Recipe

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

    Raises RecipeError, in one line, for an unknown name, an unknown or invalid option, and for a width or number of
    channels that a model of torchvision cannot have.

    Args:
        name: One of `NAMES`, or the name of a classification model in torchvision. Some names exist in both, such as
            resnet18: above 64 pixels they mean torchvision's model, and "torchvision/resnet18" does at any size.
            "timm/NAME" is a model of timm.
        width: A factor on the numbers of channels.
        options: The keyword arguments of the model's function; `pretrained`: load torchvision's or timm's weights;
            `lora_rank`: freeze these, and train adapters and the output layer; those of `lora.PeftOptions`.
    """
    return build(specify(name, classes, width, image_size, channels, **options))


def specify(
    name: str, classes: int = 10, width: float = 1.0, image_size: int = 32, channels: int = 3, **options: Any
) -> Spec:
    """Return the arguments of `make` as a Spec. Raises RecipeError if one that all models take is invalid."""
    shape = Shape(classes, width, image_size, channels)
    for_all = {key: options.pop(key) for key in lora.Tuning.model_fields if key in options}
    common = parse(CommonOptions, "model_options", shape._asdict() | for_all)
    return Spec(name, shape, options, common.pretrained, common.lora_rank, common)


def build(spec: Spec, saved_adapter: Path | None = None) -> nn.Module:
    """Do the work of `make`.

    Args:
        saved_adapter: A folder whose adapter_config.json decides which layers are trained.
    """
    model = _without_adapters(spec)
    if not spec.lora_rank:
        return model
    if saved_adapter:
        return lora.adapted_as_saved(model, saved_adapter)
    unused = lora.never_called(model, partial(_try_forward, model, spec))
    probe = partial(_try_forward, spec=spec)
    return lora.adapted(model, spec.lora_rank, _head(model), without=unused, options=spec.lora_options, probe=probe)


def of_user(recipe: Recipe, classes: int, image_size: int, channels: int) -> OwnNetwork:
    """Return the network of a recipe whose model is FILE.py:NAME."""
    if recipe.task == "mnist":  # one of its model_options is for the data
        options = {key: value for key, value in recipe.model_options.items() if key != "standardize"}
        recipe = recipe.model_copy(update={"model_options": options})
    sizes = {"classes": classes, "image_size": image_size, "channels": channels}
    return OwnNetwork(recipe, sizes, torch.zeros(channels, image_size, image_size), (classes,), outputs="classes")


def _head(model: nn.Module) -> list[str]:
    """Return the names of a model's output layers. Distilled models of timm have two."""
    return from_timm.classifiers(model) or lora.layers(model)[-1:]


def _without_adapters(spec: Spec) -> nn.Module:
    name = spec.name
    if name.startswith(from_timm.PREFIX):
        return from_timm.make(spec)
    if spec.pretrained and not imagenet.is_known(name):
        raise RecipeError(f"model {name} has no pretrained weights: choose a classifier of torchvision's, or timm/NAME")
    builder = own_builder(spec)
    if builder:
        return builder(spec.shape, **dict(parse(of_function(builder), "model_options", spec.options)))
    if name not in imagenet.PAPER and not imagenet.is_known(name):
        known = ", ".join([*NAMES, "timm/NAME", "FILE.py:NAME"])
        raise RecipeError(f"unknown model {name!r}: choose one of {known}, or a classifier of torchvision's")
    return imagenet.make(spec)


def check(
    name: str, classes: int = 10, width: float = 1.0, image_size: int = 32, channels: int = 3, **options: Any
) -> list[str]:
    """Raise RecipeError if `make` would, or if images of this size are too small. Return the layers that LoRA skips.

    The random number generator is left as it was. Pretrained weights are downloaded if they are not in the cache.
    """
    spec = specify(name, classes, width, image_size, channels, **options)
    real = spec.pretrained or name.startswith(from_timm.PREFIX)  # some of timm's read tensors' values
    with torch.no_grad(), torch.random.fork_rng(devices=[]) if real else _without_weights():
        model = _without_adapters(spec)
        if own_builder(spec):
            return []  # it takes any size, and a first forward on the meta device takes seconds
        skipped = lora.never_called(model, partial(_try_forward, model, spec))
    if not spec.lora_rank:
        return []
    require("peft", "model_options.lora_rank")
    return skipped + [name for name, module in model.named_modules() if isinstance(module, nn.MultiheadAttention)]


@torch.no_grad()
def _try_forward(model: nn.Module, spec: Spec) -> torch.Tensor:
    size = spec.shape.image_size
    try:
        logits = model.eval()(torch.zeros(1, spec.shape.channels, size, size))
    except (RuntimeError, ValueError, AssertionError) as error:
        raise RecipeError(f"model {spec.name} cannot take images of {size} x {size}: {error}") from error
    model.train()
    return logits


def loading_code(spec: Spec, model: Any, single_file: bool) -> str:
    """Return the part of `Task.loading_code` that defines `model`."""
    is_timm = spec.name.startswith(from_timm.PREFIX)
    if spec.lora_rank:
        base = from_timm.base_code(spec) if is_timm else imagenet.base_code(spec, model.get_base_model())
        if not single_file:
            return f"{base}\nimport peft\nmodel = peft.PeftModel.from_pretrained(model, folder)"
        adapting = "import peft\nmodel = peft.get_peft_model(model, peft.LoraConfig.from_pretrained(folder))"
        loading = network_source.loading_lines(model, "model.state_dict() | state_dict")
        return f"{base}\n{adapting}\n{loading}"
    if is_timm and not single_file:
        return 'import timm\nmodel = timm.create_model(f"local-dir:{folder}", pretrained=True)'
    if is_timm:
        code = 'import timm\nmodel = timm.create_model(f"local-dir:{folder}")'
    elif builder := own_builder(spec):
        function, first = (builder.func, builder.args) if isinstance(builder, partial) else (builder, ())
        code = network_source.import_code(function.__module__, "Shape", function.__name__)
        code += f"\nmodel = {call_code(function.__name__, *first, spec.shape, **spec.options)}"
    else:
        code = imagenet.code(spec, model)
    return f"{code}\n{network_source.loading_lines(model)}"


def called(name: str, image_size: int, pretrained: bool = False) -> str:
    """Return a model's name with its source, as two sources may use the same name."""
    owner, _, name_there = name.partition("/") if "/" in name else ("", "", name)
    owner = owner or ("this project" if not pretrained and _own_model(name, image_size) else "torchvision")
    return f"{owner}'s {'pretrained ' if pretrained else ''}{name_there}"


def statistics(name: str, channels: int) -> tuple[tuple[float, ...], tuple[float, ...]]:
    """Return the mean and the standard deviation of each channel that a model's pretrained weights expect."""
    mean, std = (from_timm if name.startswith(from_timm.PREFIX) else imagenet).statistics(name)
    if len(mean) == channels:
        return mean, std
    return (sum(mean) / len(mean),) * channels, (sum(std) / len(std),) * channels


def pretrained_size(name: str) -> int:
    """Return the pixels per side for which a model's pretrained weights are meant. Raises RecipeError without any."""
    try:
        return (from_timm if name.startswith(from_timm.PREFIX) else imagenet).pretrained_size(name)
    except Exception as error:  # the network, the hub and the libraries raise many types
        raise RecipeError(f"no pretrained weights are found for model {name}: {error}") from error


def own_builder(spec: Spec) -> Callable[..., nn.Module] | None:
    """Return the function that builds the model if it is this project's, and None if it is a library's."""
    return None if spec.pretrained else _own_model(spec.name, spec.shape.image_size)


def _own_model(name: str, image_size: int) -> Callable[..., nn.Module] | None:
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
