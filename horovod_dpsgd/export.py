"""Write the averaged model of a run, w_a, as a folder or a state dict, and print the code that loads it.

    python -m horovod_dpsgd.export RUN_DIR FOLDER
    python -m horovod_dpsgd.export RUN_DIR FOLDER --best
    python -m horovod_dpsgd.export RUN_DIR FOLDER --merge         # a LoRA run as a whole model
    python -m horovod_dpsgd.export RUN_DIR model.safetensors --step 2000    # or model.pt
    python -m horovod_dpsgd.export RUN_DIR/checkpoints/step-00002000 FOLDER
    python -m horovod_dpsgd.export DISK_1 DISK_2 model.pt         # folders of checkpointing(), Trainer or accelerate

A FOLDER gets the adapter of a LoRA run, or otherwise the whole model, with all that its library needs to load it. For
a single file such as model.pt, these other files go to model-files/.

Weights and floating buffers (BatchNorm's running statistics) are the means over the learners of the newest intact
checkpoint, or of that of a step. Integer buffers are learner 0's.

No file is replaced, unless an earlier export of the same run has written it. That of another run is moved aside.
"""

import dataclasses
import gc
from pathlib import Path
from tempfile import TemporaryDirectory

from horovod_dpsgd.terminal.installed import end_without

end_without("train", program="python -m horovod_dpsgd.export")

import torch
from torch import Tensor

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.system.checkpoint_files import CheckpointError, write_state
from horovod_dpsgd.terminal.command_line import OneLineParser, exit_on_user_error
from horovod_dpsgd.terminal.progress import show
from horovod_dpsgd.training.storage.export import (
    base_files,
    base_layout,
    merged_model,
    model_folder,
    safetensors_file,
    saved_model,
    tokenizer_files,
)
from horovod_dpsgd.training.storage.export.saved_model import SavedModel
from horovod_dpsgd.training.storage.export.target import Target


def main() -> None:
    p = OneLineParser("python -m horovod_dpsgd.export", description=__doc__)
    p.add_argument("runs", type=Path, nargs="+", metavar="RUN_DIR", help="for local checkpoints, that of each disk")
    p.add_argument("output", type=Path, metavar="FILE_OR_FOLDER", help="a .safetensors or .pt file, or a folder")
    which = p.add_mutually_exclusive_group()
    which.add_argument("--step", type=int, help="the checkpoint to export (default: the newest)")
    which.add_argument("--best", action="store_true", help="export the model with the best held-out score")
    p.add_argument("--partial", action="store_true", help="if some learners' files are lost, average the others")
    p.add_argument("--merge", action="store_true", help="merge a LoRA adapter into its base, and write the whole model")
    p.add_argument("--strip-compile-prefix", action="store_true", help="remove torch.compile's _orig_mod from the keys")
    p.add_argument("--dtype", choices=["float32", "bfloat16"], help="of the weights (default: as they were trained)")
    args = p.parse_args()
    with exit_on_user_error(p.prog):
        saved = saved_model.load(args.runs, args.step, args.best, may_be_partial=args.partial)
        if args.merge:
            _export_merged(saved, args.output, args.dtype)
        else:
            _export(saved, args.output, args.strip_compile_prefix, args.dtype)


def _export_merged(saved: SavedModel, output: Path, dtype: str | None) -> None:
    if saved.run is None:
        raise UserError("--merge needs the run of a training command. In a script, call peft's merge_and_unload()")
    target = Target(output, saved.run_name())
    if target.is_single_file:
        raise UserError(f"{output}: --merge writes a folder, so give a name without a suffix")
    adapter = model_folder.adapter_config(saved.run)
    if not adapter:
        show(f"{saved.run} has no adapter to merge, so its model is exported as it is")
        _export(saved, output, strips_prefix=False, dtype=dtype)
        return
    base = base_files.find(saved.run)
    target = _safe_target(saved.run, target, base)
    origin = f"{saved.origin}, merged into {adapter.get('base_model_name_or_path')}"
    with TemporaryDirectory() as scratch:
        weights = merged_model.merge(saved, saved.run, Path(scratch))
        gc.collect()  # peft's reference cycles keep the model alive, and with it tensors that `_write` could free
        _write(weights, {}, target, Path(scratch), origin, base, dtype)


def _safe_target(run: Path, target: Target, base: dict[str, base_files.Part]) -> Target:
    """Return `target` with the files that it must keep. Raises UserError if it would mix with a run or its base."""
    output = target.path
    if output.resolve().is_relative_to((run / model_folder.FOLDER).resolve()):
        raise UserError(f"{run / model_folder.FOLDER} holds the run's own files: choose another folder")
    originals = [part._replace(folder=part.source) for part in base.values()]
    of_adapter = model_folder.adapter_config(run).get("base_model_name_or_path")
    if of_adapter:  # the user may have moved it
        originals.append(base_files.Part("model", Path(of_adapter), Path(of_adapter)))
    sources = {part.source.resolve() for part in originals}
    has_name_of_weights = output.name == "model.safetensors" or output.match("model*-of-*.safetensors")
    folder = output.parent if has_name_of_weights else output
    if folder.resolve() in sources and base_layout.has_weights(folder):
        if base_files.has_read_weights(run):
            raise UserError(f"{folder} is the base model, which the run still needs: choose another folder")
        # A run from scratch has read only the configuration, but other runs may need these weights
        base_layout.refuse_preferred_weights(folder)
    if not (sources and base_files.has_read_weights(run)):
        return target
    return dataclasses.replace(target, needed=tuple(file for part in originals for file in base_layout.inputs(part)))


def _export(saved: SavedModel, output: Path, strips_prefix: bool, dtype: str | None = None) -> None:
    target = Target(output, saved.run_name())
    if not (target.is_single_file or saved.run):
        raise UserError(f"{output}: a script's checkpoint is exported to a .safetensors or .pt file")
    weights = saved.weights
    left_out = saved.left_out
    if strips_prefix:
        weights = {key.replace("_orig_mod.", ""): tensor for key, tensor in weights.items()}
        left_out = {key.replace("_orig_mod.", ""): value for key, value in left_out.items()}
    elif any("_orig_mod." in key for key in weights):
        show("The keys are those of a compiled model. For a plain one, add --strip-compile-prefix")
    base = {}
    if saved.run:
        base = base_files.find(saved.run)
        target = _safe_target(saved.run, target, base)
    _write(weights, left_out, target, saved.folder_of_code(), saved.origin, base, dtype)


def _write(
    weights: dict[str, Tensor],
    left_out: dict[str, int],
    target: Target,
    run: Path | None,
    origin: str,
    base: dict[str, base_files.Part],
    dtype: str | None,
) -> None:
    """Write a state dict or a run's model folder. Print the weights' origin, and the code that loads them.

    For a folder this empties `weights`, so that a tensor can be freed once it is converted to the file's layout.
    """
    single_file = target.is_single_file
    with target.staged() as file:
        if run and not single_file:
            model_folder.check_target(run, target.path)
            base_layout.check_target(run / model_folder.FOLDER, target.path)
            file, keys = model_folder.copy(run, file)
            missing = set(keys.values()) - weights.keys()
            if missing:
                raise UserError(f"the checkpoint lacks {min(missing)}: resume the run for a step, which saves it")
            exported = {name: weights[key] for name, key in keys.items()}
            weights.clear()
            weights = model_folder.in_file_layout(run, exported)
        elif left_out.keys() - weights.keys():
            show("The checkpoint lacks the frozen base. Load that first, and then this file with strict=False")
        if dtype:
            _cast(weights, getattr(torch, dtype))
        save(weights, file)
        code = model_folder.add_usage(run, file, single_file, target.folder) if run else ""
        if run and (code or not single_file):
            folder = model_folder.files_beside(file) if single_file else file.parent
            base_layout.rewrite(run / model_folder.FOLDER, folder, base, dtype)
            code = tokenizer_files.rewrite(run / model_folder.FOLDER, folder, base.get("tokenizer"), code)
    output = target.path if single_file else target.path / file.name
    show(f"{output}: {origin}, {sum(tensor.numel() for tensor in weights.values())} numbers")
    if code:
        show(f"\n# To use the model in Python:\n{code}", end="")


def _cast(weights: dict[str, Tensor], dtype: torch.dtype) -> None:
    """Cast one tensor at a time, so that the memory never holds two models."""
    for name, value in weights.items():
        if isinstance(value, Tensor) and value.is_floating_point():
            weights[name] = value.to(dtype)


def save(weights: dict[str, Tensor], path: Path) -> None:
    """Write a state dict atomically, without copying it. Raises UserError if that fails, or for an unknown suffix."""
    if path.suffix not in (".safetensors", ".pt", ".pth"):
        raise UserError(f"{path.name}: the suffix must be .safetensors or .pt, or none for a new folder")
    try:
        if path.suffix == ".safetensors":
            safetensors_file.write(path, weights)
        else:
            write_state(path, weights)
    except CheckpointError as error:
        raise UserError(str(error)) from error
    except OSError as error:
        raise UserError(f"cannot write {path}: {error.strerror}") from error


if __name__ == "__main__":
    main()
