"""The files that an exported language model or text classifier needs, and the code that loads it.

These implement `Task.save_config` and `Task.loading_code`.

A language model's `generation_config.json` lists the tokens at which `predict` stops: the model's own end tokens, the
tokenizer's, and after training on conversations the one that closes an answer.
"""

import shutil
from collections.abc import Iterable, Sequence
from copy import deepcopy
from pathlib import Path
from typing import Any

from benchmarks.common import lora, network_source
from benchmarks.common.own_network import OwnNetwork
from benchmarks.nlp.loading.tokenizing import END_OF_TEXT, FILE
from benchmarks.nlp.models import hugging_face, transformer
from horovod_dpsgd.system.files import write_json
from horovod_dpsgd.training.storage.export import transformers_layout

GENERATION_CONFIG = "generation_config.json"
LOAD_GENERATION_CONFIG = "model.generation_config = GenerationConfig.from_pretrained(folder)\n"
LOAD_TOKENIZER = "from transformers import AutoTokenizer\ntokenizer = AutoTokenizer.from_pretrained(folder)\n"


def save_config(model: Any, tokenizer: Any, folder: Path, class_names: Sequence[str] = ()) -> dict[str, str]:
    """Write the files of a classifier or a language model of transformers, with or without adapters."""
    if tokenizer is not None:
        tokenizer.save_pretrained(folder)
    if model.can_generate():
        folder.mkdir(exist_ok=True)
        model.generation_config.to_json_file(folder / GENERATION_CONFIG)
    if hasattr(model, "peft_config"):  # no config.json: with one, transformers would load it as a full model
        return lora.save_config(model, folder, "SEQ_CLS" if class_names else "CAUSAL_LM", model.new_weights)
    config = deepcopy(model.config)
    if class_names:
        config.update(transformers_layout.label_options(class_names))
    return transformers_layout.save_config(model, config, folder)


def set_special_tokens(model: Any, tokenizer: Any) -> None:
    """Give a model with new weights the special tokens of its tokenizer, so that `generate` stops at the end token."""
    if tokenizer.eos_token is None:  # a tokenizer.json alone does not say which it is
        tokenizer.eos_token = next((name for name in (END_OF_TEXT, "</s>") if name in tokenizer.get_vocab()), None)
    for name in hugging_face.NAMED_TOKENS:
        setattr(model.config, name, getattr(tokenizer, name))
        setattr(model.generation_config, name, getattr(tokenizer, name))
    if tokenizer.name_or_path and tokenizer.name_or_path == model.name_or_path:
        # The numbers in the model's own files apply to its own tokenizer. Chat models list the end of a turn there
        ends = {tokenizer.eos_token_id, *hugging_face.end_tokens(model.name_or_path)} - {None}
        if ends != {tokenizer.eos_token_id}:
            model.generation_config.eos_token_id = sorted(ends)


def add_end_tokens(model: Any, tokens: Iterable[int | None]) -> None:
    """Let `generate` also stop at these tokens. The model's own stay first, since the first is the default padding."""
    config = model.generation_config
    own = hugging_face.listed(config.eos_token_id)
    ends = [token for token in dict.fromkeys([*own, *tokens]) if token is not None]
    if ends != own:
        config.eos_token_id = ends


def save_plain_model(model: Any, own: OwnNetwork | None, tokenizer_file: Path | None, folder: Path) -> dict[str, str]:
    """Write the source of our transformer or of the user's network, and its tokenizer, without transformers."""
    if own:
        own.save_sources(folder)
    else:
        network_source.write(transformer.__name__, folder)
    if tokenizer_file:
        shutil.copyfile(tokenizer_file, folder / FILE)
        write_json(folder / "tokenizer_config.json", {"tokenizer_class": "PreTrainedTokenizerFast"})
    return {key: key for key in model.state_dict()}


def loading_code(model: Any, tokenizer: Any, single_file: bool, class_names: Sequence[str] = ()) -> str:
    """Return the code that defines `model` and `tokenizer` for a model of transformers. `tokenizer` may be None."""
    kind = "AutoModelForSequenceClassification" if class_names else "AutoModelForCausalLM"
    tokenizer_code = "" if tokenizer is None else LOAD_TOKENIZER
    if hasattr(model, "peft_config"):
        return "" if single_file else _adapter_code(model, kind, class_names) + tokenizer_code
    if single_file:
        code = (
            f"from transformers import AutoConfig, {kind}{', GenerationConfig' if model.can_generate() else ''}\n"
            f"model = {kind}.from_config(AutoConfig.from_pretrained(folder)).eval()\n"
            "model.load_state_dict(state_dict)\n"
        )
        if model.can_generate():  # chat models list the end of a turn only in this file
            code += LOAD_GENERATION_CONFIG
    else:
        code = f"from transformers import {kind}\nmodel = {kind}.from_pretrained(folder)\n"
    return code + tokenizer_code


def _adapter_code(model: Any, kind: str, class_names: Sequence[str]) -> str:
    # By default the base would have the type that it is stored in, which need not be the one it had in training
    dtype = str(model.get_input_embeddings().weight.dtype).removeprefix("torch.")
    imported = kind if class_names else f"{kind}, GenerationConfig"
    code = f"from peft import PeftConfig, PeftModel\nfrom transformers import {imported}\n"
    options = f"dtype={dtype!r}"
    if class_names:
        code = f"import json\n{code}classes = json.load(open(f'{{folder}}/classes.json', encoding='utf-8'))\n"
        code += (
            "labels = dict(id2label=dict(enumerate(classes)), label2id={name: i for i, name in enumerate(classes)})\n"
        )
        options += ", **labels, ignore_mismatched_sizes=True"
    code += "base = PeftConfig.from_pretrained(folder).base_model_name_or_path\n"
    code += f"model = {kind}.from_pretrained(base, {options})\n"
    if not class_names:  # the base may not know the end of a turn
        code += LOAD_GENERATION_CONFIG
    return code + "model = PeftModel.from_pretrained(model, folder)\n"


def plain_model_code(model: Any, own: OwnNetwork | None, has_tokenizer: bool) -> str:
    """Return the code that defines `model` and `tokenizer` for our transformer or the user's network."""
    if own:
        code = own.loading_code()
    else:
        sizes = f"{model.tokens.num_embeddings}, {model.positions.num_embeddings}, {model.shape!r}"
        code = network_source.import_code(transformer.__name__, "Shape", "Transformer")
        code += f"\nmodel = Transformer({sizes})\nmodel.load_state_dict(state_dict)"
    code += "\nmodel.eval()  # model(tokens) returns the logits of each next token\n"
    return code + LOAD_TOKENIZER if has_tokenizer else code
