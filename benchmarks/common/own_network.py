"""A user's own network, which a recipe names as `model: FILE.py:NAME`. See docs/own-models.md.

An exported model shares no modules with other exports or with the script that loads it. Inside its public methods, such
as `generate`, `self(inputs)` returns the original output of `forward`. A process that has run `usage.py` can load a
file of `torch.save(model)`, and can pass the model to workers that it starts afterwards, also by `spawn`.
"""

import inspect
import shlex
from collections.abc import Callable
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

import numpy as np
import torch
from torch import Tensor, nn

from benchmarks.common import network_arguments, network_loader, network_outputs, network_source, network_trial
from benchmarks.common.network_source import call_code
from benchmarks.common.user_code import UserCode
from benchmarks.common.user_files import MAX_COPIED_BYTES
from benchmarks.common.user_imports import Way
from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.pytorch.state import with_metadata
from horovod_dpsgd.system.files import write_json, write_whole
from horovod_dpsgd.system.processes import environment_local_rank
from horovod_dpsgd.training import Recipe
from horovod_dpsgd.training.startup import isolated, random_state
from horovod_dpsgd.training.startup.task_checks import say_once, warn_once
from horovod_dpsgd.training.storage.earlier_code import PACKAGE, SOURCES, changed_files
from horovod_dpsgd.training.storage.export import model_folder, saved_model
from horovod_dpsgd.training.storage.export.model_folder import LOADING, NETWORK_CHOICES

TRIAL_BATCH = 2  # BatchNorm cannot train on less


def load_code(recipe: Recipe) -> UserCode:
    """Execute the file of the recipe's model. Raises RecipeError, also if only a stored run has named that file."""
    if recipe.is_model_inherited:
        place = shlex.quote(recipe.model)
        raise RecipeError(
            "a file that only a run's recipe names is not executed. If you trust it, add "
            f"--set model={place} (for evaluate and predict: --model {place})"
        )
    stored = _stored_choices(recipe)
    code = UserCode(recipe.model, "model", Way(stored["import"]) if stored else None)
    with network_loader.seeded(recipe.seed):  # its modules may draw random numbers
        code.load()
    return code


def _stored_choices(recipe: Recipe) -> dict[str, Any]:
    """Return how the resumed or `init_from` run has built its network. Its weights may fit no other."""
    run = recipe.stored_run
    if not run and recipe.init_from:
        run = saved_model.run_around(recipe.init_from)
    return model_folder.network_choices(run) if run else {}


def warn_of_changes(recipe: Recipe, copies: Path) -> None:
    """Warn if the network that this process has built has other code than the `copies` that belong to its weights."""
    for file in changed_files(load_code(recipe).imported().files.contents(), copies):
        warn_once(f"{file} has changed since these weights were saved. Their export has the code of {copies / file}")


class OwnNetwork:
    """Makes, checks and exports the network. Raises RecipeError if its function does not take the `model_options`.

    Args:
        sizes: What the data need. The function gets those for which it has a parameter.
        sample: One input, without the dimension of the batch.
        output_shape: That of its logits.
        outputs: Which of the `sizes` is the number of logits.
    """

    _may_be_padded = False

    def __init__(
        self, recipe: Recipe, sizes: dict[str, int], sample: Tensor, output_shape: tuple[int, ...], outputs: str
    ) -> None:
        self._code = load_code(recipe)
        self._imported = self._code.imported()
        self._recipe = recipe
        self._device = recipe.device
        self._inputs = torch.stack([sample] * TRIAL_BATCH)
        self._output_shape = [TRIAL_BATCH, *output_shape]
        clashing = sizes.keys() & recipe.model_options.keys()
        if clashing:
            raise RecipeError(f"model_options: {', '.join(sorted(clashing))} cannot be set there")
        prefers_default = _stored_choices(recipe).get("gets_num_classes") is False
        with self._code.explaining(f"it may take {', '.join(sizes)}, and must take the model_options"):
            self._signature = inspect.signature(self._code.load())
            self._candidates = network_arguments.candidates(
                self._signature, sizes, outputs, recipe.model_options, prefers_default
            )
        self._names_outputs = outputs in self._signature.parameters

        # What the first `build` finds out
        self._arguments: dict[str, Any] = self._candidates[0]
        self._loading_lines = ""
        self._container = ""  # the type of an output that holds more than the logits
        self._targets = ""  # the parameter of `forward` without which some logits are missing
        self._spare_logits = 0  # beyond those that the data need, as a padded vocabulary has
        self._allows_padding = False
        self._is_tried = False
        self._made_weights = WeakValueDictionary[int, Tensor]()  # by their ids

    def build(self) -> nn.Module:
        """Return a new network on the recipe's device, which returns logits. Raises RecipeError if it has none."""
        model = self._build_by_any_import()
        if self._container:
            with self._code.explaining(f"the logits cannot be taken from its {self._container}"):  # as for TorchScript
                network_outputs.return_logits(model)
        if self._spare_logits:
            with self._code.explaining("its spare logits cannot be left out"):
                network_outputs.drop_spare_logits(model, self._output_shape[-1])
        return model

    def make(self) -> nn.Module:
        """As `build`. The first call also tells the user what may be wrong with the network."""
        model = self.build()
        self._warn_of_reused_weights(model)
        if not self._is_tried:
            self._is_tried = True
            self._describe()
            self._try(model)
        return model

    # ---- building ----

    def _build_by_any_import(self) -> nn.Module:
        """A wrong module of the right name may fail only when the network is built or called."""
        try:
            return self._build_by_any_arguments()
        except RecipeError as error:
            if not self._imported.remaining.placements:
                raise
            first_error = error
        try:
            with network_loader.seeded(self._recipe.seed):
                self._code.import_otherwise()
            return self._build_by_any_arguments()
        except RecipeError:
            raise first_error from first_error.__cause__

    def _build_by_any_arguments(self) -> nn.Module:
        self._imported = self._code.imported()
        errors: list[RecipeError] = []
        for arguments, allows_padding in self._attempts():
            self._arguments = arguments
            self._allows_padding = allows_padding
            rewind = random_state.remember()
            try:
                with self._imported.files.watching():
                    model = self._build(self._code.load())
            except RecipeError as error:
                errors.append(error.with_traceback(None))
                rewind()
            else:
                self._candidates = [arguments]
                return model
        # A TypeError may only show that the function does not take these arguments
        raise next((error for error in errors if not isinstance(error.__cause__, TypeError)), errors[-1])

    def _attempts(self) -> list[tuple[dict[str, Any], bool]]:
        """Return the arguments to try, each with whether their network may have spare logits."""
        attempts = [(arguments, self._may_be_padded) for arguments in self._candidates]
        is_size_ambiguous = len(attempts) > 1 and not self._names_outputs
        if self._may_be_padded and is_size_ambiguous and not _stored_choices(self._recipe).get("is_padded"):
            # A function with **kwargs may ignore one name for the size, so first look for an exact fit with the others
            return [(arguments, False) for arguments in self._candidates] + attempts
        return attempts

    def _build(self, function: Callable[..., Any]) -> nn.Module:
        with self._code.explaining(f"{call_code(self._code.name, **self._arguments)} has failed"):
            model = function(**self._arguments)
        if not isinstance(model, nn.Module) or not any(weight.requires_grad for weight in model.parameters()):
            raise self._code.error(f"it must return an nn.Module with trainable weights, not {type(model).__name__}")
        self._check_output(model.to(self._device).eval())  # this also gives lazy modules their shapes
        buffers = {name: buffer.clone() for name, buffer in model.named_buffers()}
        self._check_output(model.train())  # some networks add auxiliary outputs in training
        model.load_state_dict(with_metadata(buffers, model.state_dict()), strict=False)
        self._loading_lines = network_source.loading_lines(model)
        return model

    def _check_output(self, model: nn.Module) -> None:
        found = self._shape_of_logits(model)
        targets = self._targets_parameter(model, found)
        if targets:
            self._targets = targets
            network_outputs.pass_targets(model, targets)
            found = self._shape_of_logits(model)
        expected = list(self._output_shape)
        if self._allows_padding and isinstance(found, list) and found[:-1] == expected[:-1]:
            self._spare_logits = max(0, found[-1] - expected[-1])
            expected[-1] += self._spare_logits
        if found != expected:
            inputs = f"an input of shape {list(self._inputs.shape)}"
            raise self._code.error(f"for {inputs} it must return logits of shape {self._output_shape}, not {found}")

    @torch.no_grad()
    def _shape_of_logits(self, model: nn.Module) -> list[int] | str:
        """Return that shape, or a description of an output without logits."""
        with self._code.explaining(f"it cannot take an input of shape {list(self._inputs.shape)}"):
            output = model(self._inputs.to(self._device))
        logits = network_outputs.logits_of(output)
        if not isinstance(logits, Tensor):
            return f"a {type(output).__name__} without `logits`"
        if logits is not output:
            self._container = type(output).__name__
        return list(logits.shape)

    def _targets_parameter(self, model: nn.Module, found: list[int] | str) -> str | None:
        """Return the parameter of `forward` that asks for all logits, if the shape `found` has only some."""
        return None

    # ---- the trial ----

    def _describe(self) -> None:
        """Say what the author may not expect."""
        name = self._code.name
        sizes = {key: value for key, value in self._arguments.items() if key not in self._recipe.model_options}
        defaults = network_arguments.overridden_defaults(self._signature, sizes)
        changes = ", ".join(f"{key}={sizes[key]} instead of {default!r}" for key, default in defaults.items())
        if network_arguments.may_be_width(defaults):
            warn_once(f"{name} gets {changes}, as the data have: if `channels` is a width, rename it")
        elif defaults:
            say_once(f"{name} gets {changes}, as the data have")
        if self._container:
            say_once(f"only the logits in the {self._container} of {name} are used: any auxiliary outputs are ignored")
        if self._spare_logits:
            say_once(f"{name} has {self._spare_logits:,} more logits than there are tokens: they are never predicted")

    def _warn_of_reused_weights(self, model: nn.Module) -> None:
        """The trial on a GPU cannot run in a forked process, so it makes a network before the one that is trained."""
        weights = {id(weight): weight for weight in model.parameters()}
        if weights.keys() & self._made_weights.keys():
            warn_once(
                f"{self._code.name} was called twice, first for a trial on the GPU, and has returned the same layers. "
                "Whatever it does to them has happened twice: create them inside it"
            )
        self._made_weights.update(weights)

    def _try(self, model: nn.Module) -> None:
        """Warn of mistakes. A network that cannot be tried may still train well, so that is no error."""
        is_large = sum(weight.numel() for weight in model.parameters()) > network_trial.MAX_WEIGHTS
        if is_large or environment_local_rank() != 0:  # the other ranks would print nothing
            return
        try:
            for problem in isolated.call(self._problems_on_cpu):
                warn_once(problem)
        except isolated.CheckFailed as error:
            say_once(f"the network was not checked for common mistakes, since a copy on the CPU has failed ({error})")

    def _problems_on_cpu(self) -> list[str]:
        """Call it only in an isolated process."""
        self._device = "cpu"
        inputs = self._random_inputs(3, torch.Generator().manual_seed(0))
        return list(network_trial.problems(self._build_again, inputs, self._recipe.seed))

    def _random_inputs(self, samples: int, generator: torch.Generator) -> Tensor:
        return torch.randn(samples, *self._inputs.shape[1:], generator=generator)

    def _build_again(self) -> nn.Module:
        """Return a network as a new process would build it. Tensors in the file's variables may be random."""
        module = self._imported.module
        variables = vars(module)
        if any(isinstance(value, Tensor | np.ndarray) for value in variables.values()):
            variables = {name: variables[name] for name in ("__name__", "__file__", "__package__")}
            exec(compile(self._code.file.read_bytes(), self._code.file, "exec"), variables)
        return self._build(variables[self._code.name])

    # ---- the export ----

    def save_sources(self, folder: Path) -> None:
        """Copy the network's files to an export, with the code that builds it there. Warn of what is missing."""
        if not (folder / LOADING).exists():  # else weights belong to its copies, and `earlier_code` replaces these
            for file, content in self._imported.files.contents().items():
                copy = folder / SOURCES / file
                copy.parent.mkdir(parents=True, exist_ok=True)
                write_whole(copy, content)
        network_source.write(network_loader.__name__, folder)
        network_source.write(network_outputs.__name__, folder)
        choices = {
            "import": self._imported.placement.way.value,
            "is_padded": self._spare_logits > 0,
            "gets_num_classes": network_arguments.OUTPUTS_ALIAS in self._arguments,
        }
        write_json(folder / NETWORK_CHOICES, choices)
        for warning in self._missing_files():
            warn_once(warning)

    def _missing_files(self) -> list[str]:
        files = self._imported.files
        left_out = [
            f"the network reads {file}, which an export lacks: only visible files of up to {MAX_COPIED_BYTES >> 20} MB "
            "beside its code are copied"
            for file in sorted(files.left_out)
        ]
        relative = [
            f"the network reads {file} from the current directory, so an export does not find its copy: "
            "start that path at Path(__file__).parent"
            for file in sorted(files.by_relative_path)
        ]
        return left_out + relative

    def loading_code(self) -> str:
        """Return the part of `Task.loading_code` that defines `model`, with its weights."""
        files = self._imported.files
        placement = self._imported.placement
        roots = [str(files.exported_path(root)) for root in files.roots]
        if placement.module:
            module = call_code("copies.module", placement.module)
        else:
            module = call_code("copies.script", str(files.exported_path(placement.file)))
        building = f"with copies.building(seed={self._recipe.seed}):"
        lines = [
            *(f"# Note: {line}" for line in self._missing_files()),
            "import runpy",
            f"Copies = runpy.run_path(folder + '/{PACKAGE}/network_loader.py')['Copies']",
            f"copies = Copies(folder + '/{SOURCES}', roots={roots!r}, names={sorted(files.names)!r})",
            f"{building}\n    make_network = {module}.{self._code.name}",
            f"{building}\n    model = {call_code('make_network', **self._arguments)}",
            self._loading_lines,
        ]
        if self._container or self._targets or self._spare_logits:
            lines.append("outputs = copies.script('../network_outputs.py')")
            lines.append("outputs.exempt_methods(model)  # the hooks do not apply inside methods such as generate")
            lines.append("hooks = [outputs.return_logits(model)]  # remove() them to get the network's own outputs")
        if self._targets:
            lines.append(f"hooks.append(outputs.pass_targets(model, {self._targets!r}))")
        if self._spare_logits:
            lines.append(f"hooks.append(outputs.drop_spare_logits(model, {self._output_shape[-1]}))")
        lines.append(call_code("copies.offer_to_workers", placement.module, seed=self._recipe.seed))
        return "\n".join(lines)
