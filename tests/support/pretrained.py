"""Tiny models that are saved like pretrained ones, and tasks that fine-tune them."""

from unittest import mock

import tokenizers
import torch

from benchmarks.nlp.tasks import TASKS
from horovod_dpsgd import export
from horovod_dpsgd.training import Recipe
from support.dialogues import transformers, write

SPECIAL = ["<unk>", "<pad>", "<s>", "</s>", "<end>", "<turn>", *(f"<spare{number}>" for number in range(8))]
EOS, END, TURN, SPARE = 3, 4, 5, 6
WORDS = ["user", "assistant", *"abcdefgh"]
TEMPLATE = "{% for m in messages %}<turn>{{ m.role }} {{ m.content }}<end>{% endfor %}"
TEMPLATE += "{{ '<turn>assistant ' if add_generation_prompt }}"
CHATS = [{"prompt": f"{one} {other}", "completion": "a"} for one in "abcdef" for other in "abcd"]
SIZES = {"hidden_size": 32, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}


def save_tokenizer(folder, added=(), **settings):
    inner = tokenizers.Tokenizer(tokenizers.models.WordLevel({w: n for n, w in enumerate(SPECIAL + WORDS)}, "<unk>"))
    inner.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    inner.add_special_tokens(SPECIAL)
    if "cls_token" in settings:
        inner.post_processor = tokenizers.processors.BertProcessing(("</s>", EOS), ("<s>", 2))
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=inner, pad_token="<pad>", **settings)
    tokenizer.add_tokens(list(added))
    tokenizer.save_pretrained(folder)


def config_of(model_type, **keys):
    tokens = {"vocab_size": len(SPECIAL + WORDS), "pad_token_id": 1, "bos_token_id": 2, "eos_token_id": EOS}
    return transformers.AutoConfig.for_model(model_type, **SIZES | tokens | keys)


def save_language_model(folder, model_type="llama", untrained=(), added=(), **keys):
    """Save a base model. The rows of the `untrained` tokens nearly equal those of the spare ones."""
    torch.manual_seed(0)
    save_tokenizer(folder, added, eos_token="</s>", chat_template=TEMPLATE)
    config = config_of(model_type, num_key_value_heads=2, initializer_range=0.2, **keys)
    model = transformers.AutoModelForCausalLM.from_config(config)
    rows = model.get_output_embeddings().weight.data
    for token in [*untrained, *range(SPARE, len(SPECIAL))]:
        rows[token] = rows[SPARE] + 0.001 * torch.randn(rows.shape[1])
    model.save_pretrained(folder)
    return folder


def save_encoder(folder, model_type="bert", added=(), **keys):
    save_tokenizer(folder, added, cls_token="<s>", sep_token="</s>")
    model = transformers.AutoModelForSequenceClassification.from_config(config_of(model_type, **keys))
    model.save_pretrained(folder)
    return model.eval()


def task_of(name, base, records, data_options=None, model_options=None, **keys):
    data = write(base.parent / f"{name}.jsonl", records)
    options = {"data_options": data_options or {}, "model_options": {"pretrained": True} | (model_options or {})}
    keys = {"optimizer": "adam", "lr": 0.02, "max_steps": 1, "batch_size": 4, "eval_every": 0} | keys
    return TASKS[name](Recipe(task=name, model=f"hf:{base}", data_dir=data, **options, **keys), True)


def chat_task(base, records=CHATS, name="chat", **keys):
    return task_of(name, base, records, {"block_size": 16}, **keys)


def exported(run, target):
    """Export a run, and return the variables of the code that loads it."""
    with mock.patch("sys.argv", ["export", str(run), str(target)]):
        export.main()
    usage = (target.with_name(f"{target.stem}-files") if target.suffix else target) / "usage.py"
    variables = {"__file__": str(usage)}
    exec(usage.read_text(), variables)
    return variables


def labelled(classes, texts=10):
    return [{"text": f"{'abcdefgh'[k]} {'a ' * n}", "label": c} for k, c in enumerate(classes) for n in range(texts)]
