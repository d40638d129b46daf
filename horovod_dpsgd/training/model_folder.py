"""A run's model as a folder for `from_pretrained` of transformers or peft.

When a run starts, its task writes everything but the weights to RUN/export. So exporting needs neither the data nor the
base model.
"""

import json
import shutil
from pathlib import Path

from torch import nn

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.system.files import write_json
from horovod_dpsgd.training.task import Task

FOLDER = "export"
TENSORS = "tensors.json"  # the state dict's key for each exported tensor; written last
CLASSES = "classes.json"
ADAPTER_CONFIG = "adapter_config.json"


def prepare(run: Path, task: Task, model: nn.Module | None = None) -> None:
    """Write RUN/export, unless it exists or the model has no such form. Raises UserError if it cannot be written."""
    folder = run / FOLDER
    if (folder / TENSORS).exists():
        return
    try:
        if tensors := task.save_config(task.make_model() if model is None else model, folder):
            if task.class_names:
                write_json(folder / CLASSES, list(task.class_names))
            write_json(folder / TENSORS, tensors)
    except OSError as error:
        raise UserError(f"cannot write {folder}: {error}") from error


def base_weights(run: Path, model: nn.Module) -> list[str]:
    """Return the state dict's keys that the base model of a LoRA run supplies. Other runs have none."""
    if not (run / FOLDER / ADAPTER_CONFIG).exists():
        return []
    adapter = set(json.loads((run / FOLDER / TENSORS).read_text()).values())
    frozen = [key for key, weight in model.named_parameters(remove_duplicate=False) if not weight.requires_grad]
    # peft keeps a frozen copy of a new head, whose random weights are not in the base model's files.
    return [key for key in frozen if key not in adapter and ".original_module." not in key]


def copy(run: Path, target: Path) -> tuple[Path, dict[str, str]]:
    """Copy everything but the weights to `target`. Return the weights' file, and the state dict's key for each tensor.

    Raises UserError if the run has no such files, or if `target` holds a model that would be loaded in their place.
    """
    folder = run / FOLDER
    if not (folder / TENSORS).exists():
        raise UserError(
            f"{run} has no {FOLDER}/{TENSORS}. Only LoRA runs and models of transformers become folders; for others "
            f"give a .safetensors or .pt file. For an older run, train ... --output {run} --resume adds it"
        )
    adapter = (folder / ADAPTER_CONFIG).exists()
    if (target / ("config.json" if adapter else ADAPTER_CONFIG)).exists():
        raise UserError(f"{target} already holds {'a full model' if adapter else 'an adapter'}: choose another folder")
    try:
        tensors = json.loads((folder / TENSORS).read_text())
        shutil.copytree(
            folder, target, ignore=shutil.ignore_patterns(TENSORS), copy_function=shutil.copyfile, dirs_exist_ok=True
        )
    except (OSError, ValueError) as error:
        raise UserError(f"cannot copy {folder} to {target}: {error}") from error
    return target / ("adapter_model.safetensors" if adapter else "model.safetensors"), tensors
