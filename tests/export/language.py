"""The rows of test_export.py for language models and text classifiers."""

import csv
import json
import random
from functools import partial

import pytest
from support.hub import weights_or_skip

from export.row import Row

TRAINING = {"optimizer": "adam", "lr": 0.01, "batch_size": 4, "max_steps": 8}
BLOCK = 16
SIZES = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
DECODER = SIZES | {"num_key_value_heads": 2, "head_dim": 8, "vocab_size": 300}
TEMPLATE = (
    "{% for m in messages %}{{ m.role }}: {{ m.content }}</s>{% endfor %}{{ 'assistant: ' if add_generation_prompt }}"
)
WORDS = ["Ida", "rows", "sails", "north", "home", "1912", "37"]
LORA = {"pretrained": True, "lora_rank": 2}


def sentences(count, seed):
    numbers = random.Random(seed)
    return [" ".join(numbers.choices(WORDS, k=numbers.randint(1, 5))) for _ in range(count)]


def write_text(path, count):
    """Write short lines, some of them indented, with spaces at their ends, or followed by empty lines."""
    ends = ["\n", "\n\n", " \n", "\n  ", "\n\n\n"]
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(line + ends[n % 5] for n, line in enumerate(sentences(count, path.name + str(count)))))


def save_tokenizer(folder, kind):
    """Save BERT's kind of tokenizer, or one of bytes that begins each text with <s> and can merge line ends."""
    tokenizers, transformers = pytest.importorskip("tokenizers"), pytest.importorskip("transformers")
    if kind == "bert":
        folder.mkdir(exist_ok=True)
        (folder / "vocab.txt").write_text("\n".join(["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *WORDS]))
        return transformers.BertTokenizerFast.from_pretrained(folder, do_lower_case=False).save_pretrained(folder)
    inner = tokenizers.ByteLevelBPETokenizer()
    sample = "\n\n\n".join(sentences(50, 0))
    inner.train_from_iterator([sample], 280, special_tokens=["<s>", "</s>"], show_progress=False)
    inner.post_processor = tokenizers.processors.TemplateProcessing("<s> $A", special_tokens=[("<s>", 0)])
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=tokenizers.Tokenizer.from_str(inner.to_str()), bos_token="<s>", eos_token="</s>"
    )
    tokenizer.chat_template = TEMPLATE
    return tokenizer.save_pretrained(folder)


def save_base(folder, model_type):
    """Save a tiny model in bfloat16, as most are published, and return its name for a recipe."""
    transformers = pytest.importorskip("transformers")
    pytest.importorskip("peft")
    if "/" in model_type:
        weights_or_skip(model_type)
        return f"hf:{model_type}"
    text = DECODER | {"layer_types": ["full_attention"]}
    vision = {"depth": 1, "hidden_size": 16, "intermediate_size": 16, "num_heads": 2, "out_hidden_size": 16}
    kind, options = {
        "bert": ("AutoModelForSequenceClassification", SIZES | {"vocab_size": 12, "num_labels": 5}),
        "gpt_neox": ("AutoModelForCausalLM", SIZES | {"vocab_size": 300}),
        "gemma3": ("AutoModelForImageTextToText", {"text_config": text, "vision_config": SIZES}),
        "qwen3_5": ("AutoModelForImageTextToText", {"text_config": text, "vision_config": vision}),
    }.get(model_type, ("AutoModelForCausalLM", DECODER))
    if model_type not in transformers.CONFIG_MAPPING:
        pytest.skip(f"this version of transformers has no {model_type}")
    model = getattr(transformers, kind).from_config(transformers.AutoConfig.for_model(model_type, **options))
    model.bfloat16().save_pretrained(folder / "base")
    save_tokenizer(folder / "base", "bert" if model_type == "bert" else "bytes")
    return f"hf:{folder}/base"


def text(folder, model, tokenizer="trained", **model_options):
    """tokenizer: "trained", the model's "own", or a kind of `save_tokenizer`."""
    write_text(folder / "data/train.txt", 200)
    write_text(folder / "data/valid.txt", 40)
    data_options = {"block_size": BLOCK}
    if tokenizer == "trained":
        data_options["vocabulary"] = 300
    elif tokenizer != "own":
        save_tokenizer(folder / "tokenizer", tokenizer)
        data_options["tokenizer"] = folder / "tokenizer"
    model = model if model in ("transformer", "gpt2") else save_base(folder, model)
    options = {"model_options": model_options, "data_options": data_options}
    return TRAINING | options | {"task": "text", "model": model, "data_dir": folder / "data"}


def text_loss(folder, variables, block):
    import torch

    tokens = variables["tokenizer"]((folder / "data/valid.txt").read_text()).input_ids
    blocks = torch.tensor(tokens[: len(tokens) // block * block]).view(-1, block)
    output = variables["model"](blocks[:, :-1])
    return torch.nn.functional.cross_entropy(getattr(output, "logits", output).transpose(1, 2), blocks[:, 1:])


def chats(folder, model, training=TRAINING, **model_options):
    (folder / "data").mkdir()
    for part, count in ("train", 16), ("valid", 4):
        turns = [{"role": ("user", "assistant")[n % 2], "content": s} for n, s in enumerate(sentences(4 * count, part))]
        lines = [json.dumps(turns[first : first + 4]) for first in range(0, len(turns), 4)]
        (folder / f"data/{part}.jsonl").write_text("\n".join(lines))
    model_options |= {"pretrained": True, "activation_checkpointing": True}
    recipe = {"task": "chat", "model": save_base(folder, model), "data_dir": folder / "data"}
    return training | recipe | {"model_options": model_options, "data_options": {"block_size": 128}}


def chat_loss(folder, variables):
    import json

    import torch

    tokenizer, losses = variables["tokenizer"], []
    for chat in map(json.loads, (folder / "data/valid.jsonl").read_text().splitlines()):
        for index in (1, 3):
            prompt = tokenizer.apply_chat_template(chat[:index], tokenize=False, add_generation_prompt=True)
            inputs = tokenizer(prompt + chat[index]["content"] + tokenizer.eos_token, add_special_tokens=False)
            tokens, start = torch.tensor(inputs.input_ids), inputs.char_to_token(len(prompt))
            logits = variables["model"](input_ids=tokens[None]).logits[0].float()
            losses.append(torch.nn.functional.cross_entropy(logits[start - 1 : -1], tokens[start:], reduction="none"))
    return torch.cat(losses).mean()


def labelled(folder, model="bert", training=TRAINING, **model_options):
    (folder / "data").mkdir()
    for part, count in ("train", 40), ("valid", 12):
        rows = [(line, ("short", "middle", "long")[len(line.split()) // 2]) for line in sentences(count, part)]
        with (folder / f"data/{part}.csv").open("w", newline="") as file:
            csv.writer(file).writerows([("text", "label"), *rows])
    recipe = {"task": "passages", "model": save_base(folder, model), "data_dir": folder / "data"}
    return training | recipe | {"model_options": model_options, "data_options": {"max_length": 5}}


def labelled_loss(folder, variables):
    import csv

    import torch

    model, (_, *rows) = variables["model"], csv.reader((folder / "data/valid.csv").read_text().splitlines())
    index = {name: number for number, name in model.config.id2label.items()}
    inputs = variables["tokenizer"]([text for text, _ in rows], padding=True, truncation=True, return_tensors="pt")
    return torch.nn.functional.cross_entropy(model(**inputs).logits, torch.tensor([index[label] for _, label in rows]))


def passages(folder):
    for name in ("diary", "log"):
        write_text(folder / f"data/train/{name}.txt", 60)
        write_text(folder / f"data/valid/{name}.txt", 20)
    recipe = {"task": "passages", "model": save_base(folder, "bert"), "data_dir": folder / "data"}
    return TRAINING | recipe | {"data_options": {"block_size": BLOCK, "heldout_blocks": 1}}


def passage_loss(folder, variables):
    """The first passage of a text is what remains when the tokenizer truncates it."""
    import torch

    model = variables["model"]
    texts = [(folder / f"data/valid/{model.config.id2label[number]}.txt").read_text() for number in range(2)]
    inputs = variables["tokenizer"](texts, truncation=True, return_tensors="pt")
    return torch.nn.functional.cross_entropy(model(**inputs).logits, torch.arange(2))


def text_row(name, prepare, **options):
    return Row(name, "nlp", prepare, text_loss, options={"block": BLOCK}, **options)


BOTH = ("exported", "model.pt")
OWN_SIZES = {"width": 16, "hidden": 16, "heads": 2, "layers": 1, "layer_norm_init": "ones"}
GPT2_SIZES = {"n_embd": 16, "n_inner": 16, "n_head": 2, "n_layer": 1}
REAL = TRAINING | {"lr": 5e-4, "batch_size": 2, "max_steps": 3}
SMOLLM, MINILM = "HuggingFaceTB/SmolLM2-135M-Instruct", "sentence-transformers/all-MiniLM-L6-v2"

ROWS = [
    text_row("own-transformer", partial(text, model="transformer", **OWN_SIZES), outputs=BOTH),
    text_row("own-bert-tokenizer", partial(text, model="transformer", tokenizer="bert", **OWN_SIZES), slow=True),
    text_row("gpt2", partial(text, model="gpt2", **GPT2_SIZES), outputs=BOTH, slow=True),
    text_row("gpt2-bert-tokenizer", partial(text, model="gpt2", tokenizer="bert", **GPT2_SIZES)),
    text_row("qwen2-more-layers", partial(text, model="qwen2", num_hidden_layers=2), outputs=BOTH),
    text_row("qwen2-other-tokenizer", partial(text, model="qwen2", tokenizer="bert"), slow=True),
    text_row("qwen3.5-new-weights", partial(text, model="qwen3_5"), slow=True),
    text_row("llama-new-weights", partial(text, model="llama", tokenizer="own"), slow=True),
    text_row("llama-lora", partial(text, model="llama", tokenizer="own", **LORA), slow=True),
    text_row("mixtral", partial(text, model="mixtral", tokenizer="own", pretrained=True), slow=True),
    Row("chat-gemma3-lora", "nlp", partial(chats, model="gemma3", **LORA), chat_loss),
    Row("chat-gemma3", "nlp", partial(chats, model="gemma3"), chat_loss, slow=True),
    Row("chat-qwen3.5-lora", "nlp", partial(chats, model="qwen3_5", **LORA), chat_loss, slow=True),
    Row("chat-qwen3.5", "nlp", partial(chats, model="qwen3_5"), chat_loss, slow=True),
    Row("chat-bf16", "nlp", partial(chats, model="llama", base_dtype="bfloat16", **LORA), chat_loss, tolerance=1e-3),
    Row("chat-smollm2", "nlp", partial(chats, model=SMOLLM, training=REAL, **LORA), chat_loss, slow=True),
    Row("classifier", "nlp", labelled, labelled_loss, outputs=BOTH, slow=True),
    Row("classifier-lora", "nlp", partial(labelled, **LORA), labelled_loss),
    Row("classifier-minilm", "nlp", partial(labelled, model=MINILM, training=REAL, **LORA), labelled_loss, slow=True),
    Row("passages", "nlp", passages, passage_loss, slow=True),
]
