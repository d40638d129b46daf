"""A user's own network, which a recipe names as `model: FILE.py:NAME`. See docs/own-models.md."""

import filecmp
import inspect
import shlex
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from benchmarks.common.network_source import PACKAGE, call_code
from benchmarks.common.user_code import UserCode
from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.system.files import write_whole
from horovod_dpsgd.training import Recipe
from horovod_dpsgd.training.startup.task_checks import warn_once
from horovod_dpsgd.training.storage import model_folder

SOURCES = f"{PACKAGE}/own"  # in an export
TRIAL_BATCH = 2  # BatchNorm cannot train on less


def load_code(recipe: Recipe) -> UserCode:
    """Execute the file of the recipe's model. Raises RecipeError, also if only a stored run has named that file."""
    if recipe.is_model_inherited:
        place = shlex.quote(recipe.model)
        raise RecipeError(
            "a file that only a run's recipe names is not executed. If you trust it, add "
            f"--set model={place} (for evaluate and predict: --model {place})"
        )
    code = UserCode(recipe.model, "model")
    code.load()
    return code


class OwnNetwork:
    """Makes, checks and exports the network. Raises RecipeError if its function does not take the `model_options`.

    Args:
        sizes: What the data need. The function gets those for which it has a parameter.
        sample: One input, without the dimension of the batch.
        output_shape: That of its logits.
    """

    def __init__(self, recipe: Recipe, sizes: dict[str, int], sample: Tensor, output_shape: tuple[int, ...]) -> None:
        self._code = load_code(recipe)
        self._device = recipe.device
        self._inputs = torch.stack([sample] * TRIAL_BATCH)
        self._output_shape = [TRIAL_BATCH, *output_shape]
        self._arguments = self._bind(sizes, recipe.model_options)
        if recipe.stored_run:
            self._warn_of_changes(recipe.stored_run / model_folder.FOLDER / SOURCES)

    def _bind(self, sizes: dict[str, int], options: dict[str, Any]) -> dict[str, Any]:
        clashing = sizes.keys() & options.keys()
        if clashing:
            raise RecipeError(f"model_options: {', '.join(sorted(clashing))} cannot be set there")
        with self._code.explaining(f"it may take {', '.join(sizes)}, and must take the model_options"):
            signature = inspect.signature(self._code.load())
            takes_all = any(parameter.kind is parameter.VAR_KEYWORD for parameter in signature.parameters.values())
            arguments = {name: size for name, size in sizes.items() if takes_all or name in signature.parameters}
            signature.bind(**arguments, **options)
        return arguments | options

    def _warn_of_changes(self, copies: Path) -> None:
        _, changed, _ = filecmp.cmpfiles(self._code.file.parent, copies, self._code.sources(), shallow=False)
        for file in changed:
            warn_once(f"{file} has changed since the run began. An export has the earlier code, {copies / file}")

    def make(self) -> nn.Module:
        """Return a new network on the recipe's device. Raises RecipeError if its output has another shape."""
        with self._code.explaining(f"{call_code(self._code.name, **self._arguments)} has failed"):
            model = self._code.load()(**self._arguments)
        if not isinstance(model, nn.Module) or not any(weight.requires_grad for weight in model.parameters()):
            raise self._code.error(f"it must return an nn.Module with trainable weights, not {type(model).__name__}")
        self._check_output(model.to(self._device).eval())  # this also gives lazy modules their shapes
        buffers = {name: buffer.clone() for name, buffer in model.named_buffers()}
        self._check_output(model.train())  # some networks add auxiliary outputs in training
        model.load_state_dict(buffers, strict=False)
        return model

    @torch.no_grad()
    def _check_output(self, model: nn.Module) -> None:
        inputs = f"an input of shape {list(self._inputs.shape)}"
        with self._code.explaining(f"it cannot take {inputs}"):
            output = model(self._inputs.to(self._device))
        found = list(output.shape) if isinstance(output, Tensor) else type(output).__name__
        if found != self._output_shape:
            raise self._code.error(f"for {inputs} it must return logits of shape {self._output_shape}, not {found}")

    def save_sources(self, folder: Path) -> None:
        for file in self._code.sources():
            copy = folder / SOURCES / file
            copy.parent.mkdir(parents=True, exist_ok=True)
            write_whole(copy, (self._code.file.parent / file).read_bytes())

    def loading_code(self) -> str:
        """Return the part of `Task.loading_code` that defines `model`, with its weights."""
        file = f"/{SOURCES}/{self._code.file.name}"
        return (
            f"import runpy, sys\nsys.path.insert(0, folder + '/{SOURCES}')\n"
            f"make_network = runpy.run_path(folder + {file!r})[{self._code.name!r}]\n"
            f"model = {call_code('make_network', **self._arguments)}\n"
            "model.load_state_dict(state_dict)"
        )
