"""Models of the timm library: timm/resnet18.a1_in1k, timm/hf-hub:NAME or timm/local-dir:FOLDER.

timm is imported only for them.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from torch import nn

from benchmarks.common.network_source import call_code
from benchmarks.cv.models.spec import Spec
from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.system.files import write_json
from horovod_dpsgd.terminal.installed import require

PREFIX = "timm/"
FOLDER = "local-dir:"
LOADING_OPTIONS = ("pretrained_cfg", "pretrained_cfg_overlay", "checkpoint_path", "cache_dir")  # of `create_model`


def make(spec: Spec) -> nn.Module:
    """Return a model of timm, which fits pretrained weights to the shape. Raises RecipeError if it cannot."""
    name = spec.name
    width = spec.shape.width
    if width != 1:
        raise RecipeError(f"model {name} is timm's and has a fixed width: leave width at 1, not {width}")
    timm = require("timm", f"model {name}")
    try:
        return timm.create_model(name.removeprefix(PREFIX), spec.pretrained, **_arguments(spec))
    except Exception as error:  # the network, the hub and the library raise many types
        raise RecipeError(f"model {name} cannot be made: {error}") from error


def statistics(name: str) -> tuple[tuple[float, ...], tuple[float, ...]]:
    """Return the mean and the standard deviation by which pixels were normalized for the pretrained weights."""
    config, _, _ = _source(name)
    return tuple(config["mean"]), tuple(config["std"])


def pretrained_size(name: str) -> int:
    return _source(name)[0]["input_size"][-1]


def classifiers(model: nn.Module) -> list[str]:
    """Return the names of the output layers, which are new for other classes. Empty for a model of another library."""
    names = getattr(model, "pretrained_cfg", {}).get("classifier") or []
    return [names] if isinstance(names, str) else list(names)


def save_config(spec: Spec, preprocessing: dict[str, Any], class_names: Sequence[str], folder: Path) -> None:
    """Write the config.json from which timm loads the trained model.

    Args:
        preprocessing: Keys of its `pretrained_cfg`.
    """
    source, architecture, source_arguments = _source(spec.name)
    arguments = source_arguments | {key: value for key, value in _arguments(spec).items() if key not in LOADING_OPTIONS}
    structure = {key: source[key] for key in ("first_conv", "classifier", "fixed_input_size")}
    config = {"architecture": architecture, "num_classes": spec.shape.classes, "model_args": arguments}
    if class_names:
        config["label_names"] = list(class_names)
    write_json(folder / "config.json", config | {"pretrained_cfg": structure | preprocessing})


def base_code(spec: Spec) -> str:
    """Return code that defines `model` as the pretrained model to which adapters are added."""
    name = spec.name.removeprefix(PREFIX)
    if name.startswith(FOLDER):
        name = f"{FOLDER}{Path(name.removeprefix(FOLDER)).resolve()}"
    return f"import timm\nmodel = {call_code('timm.create_model', name, pretrained=True, **_arguments(spec))}"


def _arguments(spec: Spec) -> dict[str, Any]:
    arguments = {"num_classes": spec.shape.classes, "in_chans": spec.shape.channels}
    if _source(spec.name)[0]["fixed_input_size"]:
        arguments["img_size"] = spec.shape.image_size
    return dict(**arguments, **spec.options)  # raises if an option is one of these


def _source(name: str) -> tuple[dict[str, Any], str, dict[str, Any]]:
    """Return a model's `pretrained_cfg`, its architecture, and the arguments that its config.json has for that."""
    models = require("timm", f"model {name}").models
    own_name = name.removeprefix(PREFIX)
    source, place = models.parse_model_name(own_name)
    if not source:
        config = models.get_pretrained_cfg(own_name) or models.PretrainedCfg()
        return config.to_dict(remove_null=False), own_name.partition(".")[0], {}
    read = models._hub.load_model_config_from_path if source == "local-dir" else models.load_model_config_from_hf
    config, architecture, arguments = read(place)
    return models.PretrainedCfg().to_dict(remove_null=False) | config, architecture, arguments
