"""Add to an exported image classifier what it needs besides weights: its files, and the code that loads it."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torch import nn

from benchmarks.common import lora, network_source
from benchmarks.common.own_network import OwnNetwork
from benchmarks.cv import models
from benchmarks.cv.loading.preprocessing import Preprocessing
from benchmarks.cv.models import from_timm
from horovod_dpsgd.training.storage.export.model_folder import CLASSES


@dataclass(frozen=True)
class ImageExport:
    """Implements `save_config` and `loading_code` of the image tasks.

    Attributes:
        network: The arguments of `models.make`, or the user's own.
    """

    network: dict[str, Any] | OwnNetwork
    preprocessing: Preprocessing
    class_names: tuple[str, ...] = ()

    def save_config(self, model: nn.Module, folder: Path) -> dict[str, str]:
        self.preprocessing.write(folder)
        if isinstance(self.network, OwnNetwork):
            self.network.save_sources(folder)
            return {key: key for key in model.state_dict()}
        spec = models.specify(**self.network)
        if spec.lora_rank:
            # Runs of earlier versions froze one of two new output layers, and gave it an adapter
            head = {f"{name}.{key}" for name in from_timm.classifiers(model) for key in ("weight", "bias")}
            return lora.save_config(model, folder, new=head)
        if spec.name.startswith(from_timm.PREFIX):
            from_timm.save_config(spec, self.preprocessing.for_timm(), self.class_names, folder)
        elif build := models.own_builder(spec):
            network_source.write(getattr(build, "func", build).__module__, folder)
        return {key: key for key in model.state_dict()}

    def loading_code(self, model: nn.Module, single_file: bool) -> str:
        if isinstance(self.network, OwnNetwork):
            lines = [self.network.loading_code(), "model.eval()"]
        else:
            lines = [models.loading_code(models.specify(**self.network), model, single_file), "model.eval()"]
        if self.class_names:
            lines += ["import json", f'with open(f"{{folder}}/{CLASSES}") as file:']
            lines.append("    classes = json.load(file)  # the name of each output")
        return "\n".join([*lines, self.preprocessing.code()])
