"""Labelled texts: every format gives the same samples, and the exported classifier gives the trained one's logits."""

import csv
import io
import json

import pytest
import torch
from conftest import error_line

from benchmarks.nlp import labelled
from benchmarks.nlp.tasks import classification
from horovod_dpsgd import export
from horovod_dpsgd.errors import DataError, RecipeError, UserError
from horovod_dpsgd.training import Recipe, model_folder

transformers = pytest.importorskip("transformers")
ROWS = [('calm, "flat"; sea', "2"), ("calm\ncalm", "2"), ("gale", "10"), ("gale gale gale", "10"), ("sea gale", "10")]
TOKENS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "calm", "gale", "sea"]


def as_csv(rows=ROWS, header=("text", "label"), **dialect):
    csv.writer(file := io.StringIO(), **dialect).writerows([header, *rows])
    return file.getvalue()


def load(folder, files, columns=("text", "label")):
    """Writes the files, and returns the training samples, the held-out ones, the classes and the remarks."""
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content.encode() if isinstance(content, str) else content)
    remarks = []
    return *labelled.load(folder, "valid", columns, remarks.append), remarks


FORMS = {
    "plain": {"{}.csv": as_csv()},
    "spreadsheet": {"{}.csv": "\ufeffWinds;\r\n\r\n" + as_csv(header=("Text", " LABEL"), delimiter=";") + ";\r\n"},
    "utf-16": {"sea_{}.tsv": as_csv(delimiter="\t").encode("utf-16")},
    "concatenated": {"{}.csv": as_csv(ROWS[:2]) + as_csv(ROWS[2:])},
    "json": {"{}.jsonl": "\n".join(json.dumps({"label": float(label), "text": text}) for text, label in ROWS)},
    "folders": {f"{{}}/{label}/{number}.txt": text for number, (text, label) in enumerate(ROWS)},
}


@pytest.mark.parametrize("form", FORMS)
def test_all_forms_give_the_same_samples(tmp_path, form):
    files = {name.format(part): content for name, content in FORMS[form].items() for part in ("train", "val")}
    train, heldout, classes, remarks = load(tmp_path, files)
    assert sorted(train) == sorted(heldout) == sorted(ROWS)
    assert (classes, remarks) == (("2", "10"), [])


def test_parquet_with_columns_of_other_names(tmp_path):
    pyarrow, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    table = pyarrow.table({"force": [int(label) for _, label in ROWS], "report": [text for text, _ in ROWS]})
    parquet.write_table(table, tmp_path / "winds.parquet")
    train, heldout, *_ = load(tmp_path, {}, ("report", "force"))
    assert sorted(train + heldout) == sorted(ROWS)


def test_quotation_marks_in_an_unquoted_tsv_file_are_text(tmp_path):
    content = 'text\tlabel\n"calm\ta\nsea"\tb\n'
    assert load(tmp_path, {"train.tsv": content, "dev.tsv": content})[0] == [('"calm', "a"), ('sea"', "b")]


def test_a_tenth_of_each_class_is_held_out_with_all_its_copies(tmp_path):
    rows = [(f"day {day}", "calm" if day < 80 else "gale") for day in range(100)] * 2
    train, heldout, _, remarks = load(tmp_path, {"winds.csv": as_csv([*rows, ("day 100", "")])})
    assert [label for _, label in sorted(heldout, key=lambda sample: sample.label)] == ["calm"] * 16 + ["gale"] * 4
    assert len(train) == 180 and not set(train) & set(heldout)
    assert "skipped 1 samples" in remarks[0] and remarks[0].endswith("winds.csv, line 202")


@pytest.mark.parametrize(
    ("files", "cause"),
    [
        ({"a.csv": "review;stars\na;1"}, "has no column text, only review, stars: --set data_options.text_column"),
        ({"a.csv": "text,label\na,1\nb, or c,2"}, "line 3: 3 fields, but 2 in the header"),
        ({"a.csv": 'text,label\n"a,1\nb,2'}, "line 2: unexpected end of data"),
        ({"a.csv": "text,label\na,Calm\nb,calm\nc,calm\nd,Calm"}, "Calm and calm differ only in case"),
        ({"a.jsonl": '{"text": "a", "label": [1, 2]}'}, "exactly one class"),
        ({"a.csv": as_csv(), "b.csv": as_csv()}, "name one train"),
        ({"train.csv": as_csv(), "valid.csv": "text,label\na,3"}, "the valid part has the labels 3"),
        ({"train.txt": "calm"}, "has no texts with labels"),
    ],
)
def test_unusable_data_is_one_line(tmp_path, files, cause):
    assert cause in error_line(DataError, load, tmp_path, files)


@pytest.fixture
def task(tmp_path):
    """task(**keys): on three classes with a sample in each line, for a small BERT that was saved without its pooler."""
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8}
    config = transformers.BertConfig(vocab_size=len(TOKENS), max_position_embeddings=5, initializer_range=0.5, **sizes)
    transformers.BertModel(config, add_pooling_layer=False).save_pretrained(tmp_path / "bert")
    (tmp_path / "bert/vocab.txt").write_text("\n".join(TOKENS))
    lines = {"calm": "calm\n\ncalm sea calm sea\ncalm sea\n", "gale": "gale", "sea": "sea"}
    load(tmp_path / "data", {f"{part}/{name}.txt": text for name, text in lines.items() for part in ("train", "val")})
    usual = {"task": "passages", "model": f"hf:{tmp_path}/bert", "data_dir": tmp_path / "data", "lr": 1, "epochs": 1}
    return lambda **keys: classification(Recipe(**usual, batch_size=2, data_options={"class_files": "auto"}, **keys))


def test_each_line_is_a_sample_and_padding_changes_nothing(task, tmp_path, capsys):
    made = task()
    assert made.data == "5 texts in 3 classes (calm: 3, gale: 1, sea: 1); held out: 5"
    assert "about 20.0% of the texts are truncated to 5 tokens" in capsys.readouterr().err
    together, *alone = made.train_batches(map(torch.tensor, ([1, 3], [1], [3])))
    assert together[0].tolist() == [[2, 5, 7, 5, 3], [2, 6, 3, 0, 0]] and together[1].tolist() == [0, 1]
    model = made.make_model().eval().requires_grad_(False)
    by_class = [score.loss for score in made.score(model, together).groups]
    assert by_class == pytest.approx([*(float(made.loss(model, batch)) for batch in alone), 0], abs=1e-5)
    (tmp_path / "data/train/sea.txt").write_text("sea sea")
    assert not task().continues(made.known_by())
    (tmp_path / "bert/vocab.txt").unlink()
    assert "bert" in error_line(RecipeError, task)


@pytest.mark.parametrize("rank", [0, 2])
def test_the_exported_folder_gives_the_logits_of_the_trained_model(task, tmp_path, rank):
    peft = pytest.importorskip("peft")
    made, target = task(model_options={"lora_rank": rank}), tmp_path / "exported"
    model = made.make_model().eval()
    for weight in filter(lambda weight: weight.requires_grad, model.parameters()):
        torch.nn.init.normal_(weight)
    assert "Only LoRA runs and" in error_line(UserError, model_folder.copy, tmp_path, target)
    model_folder.prepare(tmp_path, made, model)
    file, keys = model_folder.copy(tmp_path, target)
    export.save({name: model.state_dict()[key] for name, key in keys.items()}, file)
    assert json.loads((target / "classes.json").read_text()) == ["calm", "gale", "sea"]
    if rank:
        loaded = peft.AutoPeftModelForSequenceClassification.from_pretrained(target, num_labels=3)
        assert not any("embeddings" in name for name in keys)
        assert "already holds a full model" in error_line(UserError, model_folder.copy, tmp_path, tmp_path / "bert")
    else:
        loaded = transformers.AutoModelForSequenceClassification.from_pretrained(target)
        assert loaded.config.id2label == {0: "calm", 1: "gale", 2: "sea"}
    inputs = transformers.AutoTokenizer.from_pretrained(target)("sea gale", return_tensors="pt")
    torch.testing.assert_close(loaded.eval()(**inputs).logits, model(torch.tensor([[2, 7, 6, 3]])).logits)
