"""Merge the adapter of a LoRA run into its base, for `export --merge`.

peft does the merging. The result is described by the same files as a run that has trained all weights, and is then
exported like one.

If the base's weights have changed since training, the run's copy in `frozen.pt` is used. The merge fails if there is
none, or if it changes the logits of a short input.
"""

from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from horovod_dpsgd.errors import ModelError, UserError
from horovod_dpsgd.terminal.installed import require
from horovod_dpsgd.training.config import recipe_file
from horovod_dpsgd.training.storage import frozen_base
from horovod_dpsgd.training.storage.export import adapters, model_folder, trained_tokens, transformers_layout
from horovod_dpsgd.training.storage.export.saved_model import SavedModel
from horovod_dpsgd.training.storage.run_log import CONFIG

AUTO_CLASSES = {"CAUSAL_LM": "AutoModelForCausalLM", "SEQ_CLS": "AutoModelForSequenceClassification"}  # by task_type
WHISPER = "WhisperForConditionalGeneration"
WHISPER_CODE = """from transformers import pipeline
transcribe = pipeline('automatic-speech-recognition', folder)
model = transcribe.model
# transcribe('recording.wav')['text'], for up to 30 seconds
"""


def merge(saved: SavedModel, run: Path, scratch: Path) -> dict[str, Tensor]:
    """Return the merged state dict, in float32. Raises UserError if the base is missing or has changed.

    Args:
        scratch: An empty folder. It gets the merged model's files, and stands in for the run in `model_folder`.
    """
    peft = require("peft", "--merge")
    config = peft.PeftConfig.from_pretrained(str(run / model_folder.FOLDER))
    base = _read_base(run, config)
    config.task_type = None  # training used the plain PeftModel, whose keys the checkpoint has
    adapted = peft.get_peft_model(base, config)
    _load(adapted, saved)

    adapted.float()  # bfloat16 would round away much of what the adapter adds to a weight
    _untie_adapted_embeddings(base)
    probe = partial(adapters.sample_logits, tokens=trained_tokens.of_model(adapted))
    model = adapters.keeping_logits(adapted, adapted.merge_and_unload, probe, f"merging with peft {peft.__version__}")
    _save_files(model, run, scratch / model_folder.FOLDER)
    return dict(model.state_dict())


def _read_base(run: Path, adapter: Any) -> Any:
    """Return the pretrained model as training has loaded it. `adapter` is the run's PeftConfig."""
    transformers = require("transformers", "--merge")
    name = adapter.base_model_name_or_path
    unsupported = f"--merge is for language models, text classifiers and Whisper, and {run} has another kind of model"
    if not name:
        raise UserError(unsupported)
    recipe, _ = recipe_file.read(run / CONFIG)
    options = {"dtype": recipe["model_options"].get("base_dtype", "float32")}
    classes = model_folder.saved_classes(run)
    if classes:
        options |= transformers_layout.label_options(classes)
        options["ignore_mismatched_sizes"] = True

    transformers.logging.disable_progress_bar()
    transformers.logging.set_verbosity_error()  # it would report that the head is untrained, but the run supplies it
    try:
        is_whisper = transformers.AutoConfig.from_pretrained(name, trust_remote_code=False).model_type == "whisper"
        kind = WHISPER if is_whisper else AUTO_CLASSES.get(adapter.task_type)
        if kind:
            return getattr(transformers, kind).from_pretrained(name, trust_remote_code=False, **options)
    except Exception as error:  # files, the network, the hub and safetensors have their own exception classes
        source = run / model_folder.FOLDER / model_folder.ADAPTER_CONFIG
        raise UserError(f"--merge cannot read the base model {name}, which {source} names: {error}") from error
    raise UserError(unsupported)


def _load(adapted: nn.Module, saved: SavedModel) -> None:
    """Load the run's weights, with its copy of the base if it has one, and verify the base's fingerprints."""
    own = adapted.state_dict()
    # peft may take the names of a shared expert's layers for those of all experts. The adapters that it then adds
    # are zero, but they rename the experts' weights
    own |= {key.replace(".base_layer", ""): tensor for key, tensor in own.items() if ".lora_" not in key}
    for key, tensor in saved.weights.items():
        if key not in own or own[key].shape != tensor.shape:
            raise ModelError(f"the run was trained on another base model: {key} does not fit this one")
        own[key].copy_(tensor)
    frozen_base.check(saved.left_out, frozen_base.fingerprints(own, saved.left_out.keys() & own))

    known = {own[key].data_ptr() for key in saved.weights | saved.left_out}
    for key, weight in adapted.named_parameters():
        if weight.data_ptr() not in known and ".lora_" not in key:
            raise ModelError(f"the run was trained on another base model, which had no {key}")


def _untie_adapted_embeddings(model: Any) -> None:
    """Give the output layer its own weight if it or the embedding has an adapter, which must not change the other."""
    output = model.get_output_embeddings()
    embedding = model.get_input_embeddings()
    if output is not None and (hasattr(output, "lora_A") or hasattr(embedding, "lora_A")):
        layer = getattr(output, "base_layer", output)
        if layer.weight is embedding.weight:
            layer.weight = nn.Parameter(layer.weight.detach().clone())


def _save_files(model: Any, run: Path, folder: Path) -> None:
    """Write what the task would have written for a model without an adapter."""
    folder.mkdir()
    if model.can_generate():  # the run's own replaces it, but older runs have none
        model.generation_config.to_json_file(folder / "generation_config.json")
    model_folder.copy_files(run / model_folder.FOLDER, folder)
    (folder / model_folder.ADAPTER_CONFIG).unlink()

    config = model.config
    parts = [getattr(config, name) for name in config.sub_configs]
    for part in filter(None, [config, *parts]):
        part.dtype = torch.float32
    output = model.get_output_embeddings()
    if output is not None and output.weight is not model.get_input_embeddings().weight:
        config.tie_word_embeddings = False
        config.get_text_config().tie_word_embeddings = False
    tensors = transformers_layout.save_config(model, config, folder)
    code = _loading_code(model, folder)
    model_folder.write_index(folder, model, tensors, {"folder": code, "file": ""})


def _loading_code(model: Any, folder: Path) -> str:
    kind = type(model).__name__
    if kind == WHISPER:
        return WHISPER_CODE
    code = f"from transformers import {kind}\nmodel = {kind}.from_pretrained(folder)\n"
    if not (folder / "tokenizer_config.json").exists():
        return code
    return f"{code}from transformers import AutoTokenizer\ntokenizer = AutoTokenizer.from_pretrained(folder)\n"
