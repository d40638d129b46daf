"""ImageNet models: torchvision's classification models, with new or pretrained weights.

The paper has six: AlexNet in its one-column form (Krizhevsky 2014, arXiv 1404.5997); VGG11 with and without BatchNorm
(Simonyan and Zisserman 2014, arXiv 1409.1556); ResNet-50 (He et al. 2015, arXiv 1512.03385); ResNeXt-50 of 32 groups of
4 channels (Xie et al. 2016, arXiv 1611.05431); DenseNet-161 (Huang et al. 2016, arXiv 1608.06993).
"""

import re
from pickle import UnpicklingError
from typing import Any

from torch import hub, nn

from benchmarks.common.network_source import call_code
from benchmarks.cv.models.spec import Spec
from horovod_dpsgd.errors import RecipeError

# Names in recipes, and torchvision's
PAPER = {
    "alexnet": "alexnet",
    "vgg11": "vgg11",
    "vgg11-bn": "vgg11_bn",
    "resnet50": "resnet50",
    "resnext50": "resnext50_32x4d",
    "densenet161": "densenet161",
}
# Models that this project has for small images and torchvision, under another spelling, for large ones
ALIASES = {"efficientnet-b0": "efficientnet_b0", "mobilenetv2": "mobilenet_v2"}
# Without auxiliary logits in training, and without torchvision's initialization, which takes very long
ONE_HEAD = {"aux_logits": False, "init_weights": False}
FIXED = {"googlenet": ONE_HEAD, "inception_v3": ONE_HEAD}
CLASSES = 1000  # of all pretrained weights


def is_known(name: str) -> bool:
    """Return whether torchvision has a model of that name, which may begin with "torchvision/"."""
    return _builder(name) in _torchvision_models().list_models(_torchvision_models())


def make(spec: Spec) -> nn.Module:
    """Return a model of torchvision. Raises RecipeError for an unsupported width, channels or options."""
    name = spec.name
    shape = spec.shape
    options = spec.options
    if shape.width != 1:
        raise RecipeError(f"model {name} is torchvision's and has a fixed width: leave width at 1, not {shape.width}")
    if shape.channels != 3:
        raise RecipeError(f"model {name} is torchvision's and takes images of 3 channels, not {shape.channels}")
    builder = _builder(name)
    try:
        if spec.pretrained:
            return _with_head(_torchvision_models().get_model(builder, weights="DEFAULT", **options), shape.classes)
        return _torchvision_models().get_model(builder, weights=None, **_fixed_arguments(spec), **options)
    except (OSError, EOFError, UnpicklingError) as error:
        advice = f"put {_weights(name).url} into {hub.get_dir()}/checkpoints"
        raise RecipeError(f"the weights of model {name} cannot be loaded ({error}): {advice}") from error
    except (TypeError, ValueError, RuntimeError, AssertionError) as error:
        wanted = f"model {name} for images of size {shape.image_size} with model_options {options}"
        raise RecipeError(f"torchvision cannot make {wanted}: {error}") from error


def code(spec: Spec, model: nn.Module) -> str:
    """Return code that defines `model` as a network that computes what this one does, given its state dict."""
    arguments = spec.options | _fixed_arguments(spec)
    if hasattr(model, "transform_input"):  # pretrained weights turn it on
        arguments["transform_input"] = model.transform_input
    return _get_model_code(spec, arguments)


def base_code(spec: Spec, model: nn.Module) -> str:
    """Return code that defines `model` as `make` does with pretrained weights.

    Args:
        model: That model, with adapters.
    """
    lines = [_get_model_code(spec, {"weights": _weights(spec.name).name} | spec.options)]
    if hasattr(model, "AuxLogits"):
        lines.append("model.aux_logits, model.AuxLogits = False, None")
    for path, head in model.named_modules():
        if path.endswith(".original_module") and spec.shape.classes != CLASSES:  # where peft keeps the new head
            attribute = re.sub(r"\.(\d+)", r"[\1]", path.removesuffix(".original_module"))
            lines += ["import torch", f"model.{attribute} = torch.nn.{head!r}"]
    return "\n".join(lines)


def _get_model_code(spec: Spec, arguments: dict[str, Any]) -> str:
    return f"import torchvision\nmodel = {call_code('torchvision.models.get_model', _builder(spec.name), **arguments)}"


def _fixed_arguments(spec: Spec) -> dict[str, Any]:
    builder = _builder(spec.name)
    size = {"image_size": spec.shape.image_size} if builder.startswith("vit_") else {}
    return {"num_classes": spec.shape.classes, **FIXED.get(builder, {}), **size}


def statistics(name: str) -> tuple[tuple[float, ...], tuple[float, ...]]:
    """Return the mean and the standard deviation by which pixels were normalized for the pretrained weights."""
    view = _weights(name).transforms()
    return tuple(view.mean), tuple(view.std)


def pretrained_size(name: str) -> int:
    return _weights(name).transforms().crop_size[0]


def _weights(name: str) -> Any:
    return _torchvision_models().get_model_weights(_builder(name)).DEFAULT


def _with_head(model: Any, classes: int) -> nn.Module:
    """Return a pretrained model with one head, which is new unless there are as many classes as ImageNet has."""
    if hasattr(model, "AuxLogits"):  # Inception's weights load only with its second head
        model.aux_logits = False
        model.AuxLogits = None
    if classes != CLASSES:
        path, old = [pair for pair in model.named_modules() if isinstance(pair[1], nn.Linear | nn.Conv2d)][-1]
        inputs = old.weight.shape[1]
        bias = old.bias is not None
        new = nn.Linear(inputs, classes, bias) if isinstance(old, nn.Linear) else nn.Conv2d(inputs, classes, 1)
        parent, _, child = path.rpartition(".")
        setattr(model.get_submodule(parent), child, new)
    return model


def _builder(name: str) -> str:
    return (PAPER | ALIASES).get(name, name.removeprefix("torchvision/"))


def _torchvision_models() -> Any:
    # Imported only when needed, because it takes seconds in every learner
    from torchvision import models

    return models
