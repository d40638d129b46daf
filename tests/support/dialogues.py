"""Files of conversations, and a tokenizer with a chat template."""

import csv
import json

import pytest

transformers, tokenizers = pytest.importorskip("transformers"), pytest.importorskip("tokenizers")
TEMPLATE = "{{ bos_token }}{% for m in messages %}[{{ m.role }}] \n{{ m.content }}{{ eos_token }}{% endfor %}"


def save_tokenizer(folder, template=TEMPLATE):
    """Save a tokenizer of bytes that puts <s> before every text, as Llama's does."""
    letters = ["<s>", "</s>", *sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())]
    inner = tokenizers.Tokenizer(tokenizers.models.BPE({letter: n for n, letter in enumerate(letters)}, []))
    inner.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    inner.decoder = tokenizers.decoders.ByteLevel()
    inner.post_processor = tokenizers.processors.TemplateProcessing("<s> $A", special_tokens=[("<s>", 0)])
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=inner, bos_token="<s>", eos_token="</s>")
    tokenizer.chat_template = template
    tokenizer.save_pretrained(folder / "tokenizer")
    return tokenizer


def write(path, records):
    if path.suffix == ".parquet":
        pyarrow, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
        parquet.write_table(pyarrow.Table.from_pylist(records), path)
    elif path.suffix == ".csv":
        rows = [[json.dumps(cell) if isinstance(cell, list) else cell for cell in row.values()] for row in records]
        with path.open("w", newline="") as file:
            csv.writer(file).writerows([records[0], *rows])
    else:
        path.write_text("\n".join(map(json.dumps, [records] if path.suffix == ".json" else records)))
    return path
