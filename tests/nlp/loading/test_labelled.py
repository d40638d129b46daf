"""Labelled texts: every format gives the same samples, and the exported classifier gives the trained one's logits."""

import json

import pytest
import torch
from conftest import error_line
from support.inference_commands import evaluate, train
from support.labelled_texts import ROWS, TOKENS, as_csv

from benchmarks.common.loading import tables
from benchmarks.nlp.encoder_task import DataOptions
from benchmarks.nlp.labelled_task import find_files, new_parts
from benchmarks.nlp.loading import labelled
from benchmarks.nlp.migrate import texts as migrate
from benchmarks.nlp.tasks import classification
from horovod_dpsgd import export
from horovod_dpsgd.errors import DataError, UserError
from horovod_dpsgd.training import Recipe
from horovod_dpsgd.training.loop import Trainer
from horovod_dpsgd.training.migrate.data import Layouts
from horovod_dpsgd.training.storage.export import model_folder
from horovod_dpsgd.training.storage.run_folder import RECORDS

transformers = pytest.importorskip("transformers")


def load(folder, files, columns=("text", "label"), group=None, **options):
    """Writes the files, and returns the training samples, the held-out ones, the classes and the remarks."""
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content.encode() if isinstance(content, str) else content)
    remarks = []
    reader = labelled.Reader(columns, remarks.append, **options)
    return *labelled.load(labelled.find(folder, "valid", reader), reader, group), remarks


FORMS = {
    "plain": {"{}.csv": as_csv()},
    "spreadsheet": {"{}.csv": "\ufeffWinds;\r\n\r\n" + as_csv(header=("Text", " LABEL"), delimiter=";") + ";\r\n"},
    "utf-16": {"sea_{}.tsv": as_csv(delimiter="\t").encode("utf-16")},
    "tsv as .txt": {"{}.txt": as_csv(delimiter="\t")},
    "shards": {"{}_1.csv": as_csv(ROWS[:2]), "{}_2.csv": as_csv(ROWS[2:])},
    "concatenated": {"{}.csv": as_csv(ROWS[:2]) + as_csv(ROWS[2:])},
    "json": {"{}.jsonl": "\n".join(json.dumps({"label": float(label), "text": text}) for text, label in ROWS)},
    "folders": {f"{{}}/{label}/{number}.txt": text for number, (text, label) in enumerate(ROWS)},
}


@pytest.mark.parametrize("form", FORMS)
def test_all_forms_give_the_same_samples(tmp_path, form):
    files = {name.format(part): content for name, content in FORMS[form].items() for part in ("train", "val")}
    train, heldout, classes, remarks = load(tmp_path, files)
    assert sorted(train) == sorted(heldout) == sorted(ROWS)
    assert classes == ("2", "10")
    assert [remark.split()[:2] for remark in remarks] == [["train:", "read"], ["valid:", "read"]]


def test_parquet_with_columns_of_other_names(tmp_path):
    pyarrow, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    table = pyarrow.table({"force": [int(label) for _, label in ROWS], "report": [text for text, _ in ROWS]})
    parquet.write_table(table, tmp_path / "winds.parquet")
    train, heldout, *_ = load(tmp_path, {}, ("report", "force"))
    assert sorted(train + heldout) == sorted(ROWS)


@pytest.mark.parametrize("column", ["text", "label"])
def test_bytes_are_read_only_if_they_are_utf_8(tmp_path, column):
    pyarrow = pytest.importorskip("pyarrow")
    parquet = pytest.importorskip("pyarrow.parquet")
    columns = {"text": [b"calm", "bö".encode()], "label": [b"a", "é".encode()]}
    for part in ("train", "dev"):
        parquet.write_table(pyarrow.table(columns), tmp_path / f"{part}.parquet")
    assert load(tmp_path, {})[0] == [("calm", "a"), ("bö", "é")]
    parquet.write_table(pyarrow.table(columns | {column: [b"a", b"caf\xe9"]}), tmp_path / "train.parquet")
    assert "train.parquet, row 2: b'caf\\xe9' is not UTF-8 text" in error_line(DataError, load, tmp_path, {})


def test_half_a_character_is_a_question_mark_with_a_warning(tmp_path, capsys):
    tables._say_once.forget()
    content = as_json_lines([("calm", "a"), ("gale \ud83d", "b")])
    assert load(tmp_path, {"train.jsonl": content, "dev.jsonl": content})[0] == [("calm", "a"), ("gale ?", "b")]
    assert capsys.readouterr().err.count('are read as "?". The first is in ') == 1


def test_classes_have_the_names_of_each_file_s_schema(tmp_path):
    pyarrow, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    for part, names in {"train": ["gale", "calm"], "dev": ["calm", "gale"]}.items():
        about = {"huggingface": json.dumps({"info": {"features": {"label": {"names": names}}}})}
        table = pyarrow.table({"text": [*names, "fog"], "label": [0, 1, -1]}, metadata=about)
        parquet.write_table(table, tmp_path / f"{part}.parquet")
    train, heldout, classes, _ = load(tmp_path, {})
    assert train == heldout[::-1] == [("gale", "gale"), ("calm", "calm")] and classes == ("gale", "calm")
    assert load(tmp_path, {}, uses_schemas=False)[2] == ("-1", "0", "1")


@pytest.mark.parametrize("header", [[], [("report", "force")]])
def test_columns_are_selected_by_number_with_or_without_a_header(tmp_path, header):
    first, *others = header + days("1", "2")
    train, heldout, *_ = load(tmp_path, {"a.csv": as_csv(others, first)}, ("1", "2"))
    assert sorted(train + heldout) == sorted(days("1", "2"))


def parts_of_run(folder, files, **options):
    """Writes the files, and returns the training and the held-out samples of a new run."""
    load(folder, files)
    options = DataOptions(**options)
    found, reader = find_files(folder, options, None, print)
    parts, _ = new_parts(found, reader, options, None)
    return parts[:2]


@pytest.mark.parametrize(
    ("keys", "is_grouped"),
    [
        ({}, True),
        ({"group_column": "USER_ID"}, True),
        ({"group_column": ""}, False),
    ],
)
def test_the_texts_of_a_user_stay_on_one_side(tmp_path, keys, is_grouped):
    rows = [(f"{user} {day}", "ab"[day % 2], user) for user in range(20) for day in range(6)]
    parts = parts_of_run(tmp_path, {"a.csv": as_csv(rows, ("text", "label", "user_id"))}, **keys)
    users = [len({text.split()[0] for text, _ in part}) for part in parts]
    assert (users == [18, 2]) == is_grouped


def test_a_text_that_all_users_have_written_does_not_join_them(tmp_path):
    rows = [{"text": f"{user} {day}", "label": day % 2, "user": user} for user in range(20) for day in range(6)]
    rows += [{"text": "thanks", "label": 0, "user": user} for user in range(20)] + [{"text": "anonymous", "label": 1}]
    parts = parts_of_run(tmp_path, {"a.jsonl": "\n".join(map(json.dumps, rows))})
    train, heldout = ({text.split()[0] for text, _ in part} for part in parts)
    assert len(train) > len(heldout) > 1 and not train & heldout


def test_copies_of_held_out_texts_are_not_trained_on(tmp_path):
    rows = days("calm", "gale")
    files = {"train.csv": as_csv(rows), "dev.csv": as_csv([rows[0], ("Day  1", "calm"), ("night", "gale")])}
    assert parts_of_run(tmp_path, files)[0] == rows[2:]
    reader = labelled.Reader(("text", "label"), print)
    _, (of_old_run, _, _) = migrate.labelled_parts(Layouts.FORMAT_25, tmp_path, "valid", reader, None)
    assert of_old_run == rows
    line = error_line(DataError, parts_of_run, tmp_path, {"dev.csv": as_csv(rows[::2])})
    assert "all training texts of calm are copies" in line


def test_the_splits_have_the_names_of_those_of_images(tmp_path):
    files = {"Training.csv": as_csv(), "eval.csv": as_csv(ROWS[:1]), "eval_results.csv": "loss\n1"}
    assert load(tmp_path, files)[:2] == (ROWS, ROWS[:1])
    assert load(tmp_path, {"dev.csv": as_csv(ROWS[1:])})[1] == ROWS[1:]


def test_quotation_marks_in_an_unquoted_tsv_file_are_text(tmp_path):
    content = 'text\tlabel\n"calm\ta\nsea"\tb\n'
    assert load(tmp_path, {"train.tsv": content, "dev.tsv": content})[0] == [('"calm', "a"), ('sea"', "b")]


def test_a_tenth_of_each_class_is_held_out_with_all_its_copies(tmp_path):
    rows = [(f"day {day}", "calm" if day < 80 else "gale") for day in range(100)] * 2
    train, heldout, _, remarks = load(tmp_path, {"winds.csv": as_csv([*rows, ("day 100", "")])})
    assert [label for _, label in sorted(heldout, key=lambda sample: sample.label)] == ["calm"] * 16 + ["gale"] * 4
    assert len(train) == 180 and not set(train) & set(heldout)
    assert "skipped 1 samples" in remarks[1] and remarks[1].endswith("winds.csv, line 202")


def days(*labels, each=12):
    """Rows with these labels in turn."""
    return [(f"day {day}", label) for day, label in enumerate(labels * each)]


def as_json_lines(rows=ROWS):
    return "\n".join(json.dumps({"text": text, "label": label}) for text, label in rows)


def test_the_files_that_are_read_are_listed_with_their_rows_and_the_others_are_named(tmp_path):
    files = {"train-0.csv": as_csv(ROWS[:2]), "train-1.csv": as_csv(ROWS[2:]), "all.csv": as_csv()}
    remarks = load(tmp_path, files | {"dev/2/a.txt": "calm", "dev/2/b.txt": "sea", "dev/10/a.txt": "gale"})[3]
    assert [remark.replace(f"{tmp_path}/", "") for remark in remarks] == [
        "warning: not read: all.csv; to train on several files, move them into a folder train, or pass a single one as "
        "--data-dir",
        "train: read train-0.csv (2 rows), train-1.csv (3 rows)",
        "valid: read dev/10 (1 files), dev/2 (2 files)",
    ]


@pytest.mark.parametrize(
    "other",
    [
        {"dataset_infos.json": '{"default": {}}'},
        {"sources.csv": "address,year\nsea.example,1998"},
        {"test.csv": as_csv(days("2", "10"))},
        {"data/train.tsv": as_csv(delimiter="\t")},  # the same texts in another format
    ],
)
def test_a_table_that_is_no_rival_does_not_stop_a_run(tmp_path, other):
    train, heldout, *_ = load(tmp_path, {"data/train.csv": as_csv(), **other})
    assert sorted(train + heldout) == sorted(ROWS)


def test_a_class_may_have_the_name_of_a_file_about_a_data_set(tmp_path):
    names = ("citation", "license", "parking", "LICENSE", "readme")
    _, _, classes, remarks = load(tmp_path, {f"train/{name}.txt": f"{name} 1\n{name} 2" for name in names})
    assert classes == ("citation", "license", "parking")
    assert "left out LICENSE.txt, readme.txt" in remarks[1]


@pytest.mark.parametrize("name", ["winds.txt", "winds.train", "train.ft.txt"])
def test_the_lines_of_fasttext_are_read(tmp_path, name):
    content = "__label__calm flat, sea\n\n__label__calm\tno wind\nhigh waves __label__gale\n__label__gale rain\n"
    rows = [("flat, sea", "calm"), ("high waves", "gale"), ("no wind", "calm"), ("rain", "gale")]
    train, heldout, *_ = load(tmp_path, {name: content, "README.md": "Winds"})
    assert sorted(train + heldout) == rows
    assert load(tmp_path / name, {})[:2] == (train, heldout)


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("text", ["log\nwind\t7", "wind\t7\nlog", "wind\t7\nsea\t4\nrain\t0", "a\tb\tc\n\nd"])
def test_texts_with_tabs_and_line_breaks_in_a_quoted_tsv_file_stay_whole(tmp_path, text, order):
    rows = [(text, "calm"), *days("calm", "gale"), (text, "calm")]
    content = as_csv([row[::order] for row in rows], ("text", "label")[::order], delimiter="\t")
    assert load(tmp_path, {"train.tsv": content, "dev.tsv": content})[0] == rows


@pytest.mark.parametrize("order", [1, -1])
def test_rows_between_two_stray_quotation_marks_stay_rows(tmp_path, order):
    rows = [*days("calm", "gale"), ('"wind', "calm"), ("fog", "mist"), ('waves of 12"', "gale")]
    content = "\n".join("\t".join(row[::order]) for row in [("text", "label"), *rows])
    assert load(tmp_path, {"train.tsv": content, "dev.tsv": content})[0] == rows


@pytest.mark.parametrize("marker", ["NA", "#N/A", "#DIV/0!", "NULL", "\\N", "<NA>", "NaN", "(null)", "[NULL]", "-----"])
def test_missing_values_are_skipped_with_a_warning(tmp_path, marker):
    _, _, classes, remarks = load(tmp_path, {"a.csv": as_csv([("fog", marker), *days("calm", "gale")])})
    assert classes == ("calm", "gale") and "skipped 1 samples" in remarks[1]


def test_na_can_be_a_class(tmp_path):
    files = {"a.csv": as_csv(days("EU", "NA", "SA"))}
    assert "count as missing: NA (12); --set 'data_options.missing_labels=[]'" in load(tmp_path, files)[3][2]
    assert load(tmp_path, files, missing=[])[2] == ("EU", "NA", "SA")
    folders = {f"train/{label}/{text}.txt": text for text, label in days("EU", "NA")}
    assert load(tmp_path / "folders", folders)[2] == ("EU", "NA")


@pytest.mark.parametrize(
    ("rows", "warning"),
    [
        (days("calm", "gale", "None"), "may mean a missing label (see data_options.missing_labels): None (11)"),
        (days("fog|rain", "fog|wind", "sun"), "may be lists of labels: fog|rain (11), fog|wind (11)"),
        (days("fog", "rain", "fog rain"), "may be lists of labels: fog rain (11)"),
        (days("mod", "Moderate", "gale"), "may be spellings of one label: mod (11), Moderate (11)"),
        (days("0", "1", "gale"), "are words among numeric labels: gale (11)"),
        (days("0", "0.5", "1"), "look like real-valued scores: 0 (11), 0.5 (11), 1 (11)"),
        ([*days("calm", "gale"), ("fog", "clam")], "have very few samples: clam (1)"),
        (days("C", "C++", "C#", "A+", "A-", "Sci/Tech", "Arts, Culture", "very good", "good", "[bug]"), None),
        (days("-1", "0", "1", "10"), None),
    ],
)
def test_odd_classes_are_kept_with_a_warning(tmp_path, rows, warning):
    _, _, classes, remarks = load(tmp_path, {"a.csv": as_csv(rows)})
    assert set(classes) == {label for _, label in rows}
    assert remarks[2:] == ([f"warning: these classes {warning}"] if warning else [])


@pytest.mark.parametrize(
    ("files", "cause"),
    [
        ({"a.csv": "review;stars\na;1"}, "--set data_options.text_column=NAME --set data_options.label_column=NAME"),
        ({"a.tsv": "text, label\ncalm, flat\t1\ngale\t2"}, "header is separated by ',', but the rows by '\\t'"),
        *(
            ({"a.json": json.dumps(whole, indent=indent)}, f"is a single object, with the keys {', '.join(whole)}:")
            for whole in ({"data": [{"text": "a", "label": 1}]}, {"text": {"0": "a"}, "label": {"0": 1}})
            for indent in (None, 2)
        ),
        ({"a.jsonl": '{"text": {"0": "a"}, "label": {"0": 1}}'}, "if it is a whole column, save the records"),
        ({"a.csv": "text,label\na,1\nb, or c,2"}, "line 3: 3 fields, but 2 in the header"),
        ({"a.csv": 'text,label\n"a,1\nb,2'}, "line 2: unexpected end of data"),
        ({"a.csv": "text,label\na,Calm\nb,calm\nc,calm\nd,Calm"}, "Calm and calm differ only in case"),
        ({"a.jsonl": '{"text": "a", "label": [1, 2]}'}, "exactly one class"),
        ({"a.csv": as_csv(), "b.csv": as_csv()}, "name one train"),
        ({"train.csv": as_csv(), "valid.csv": "text,label\na,3"}, "the valid part has the labels 3"),
        ({"train.csv": "text,label\ncalm,"}, "has no texts with labels"),
        ({"a.csv": as_csv(), "2019/train.csv": as_csv(ROWS[1:])}, "/2019 as --data-dir"),
        ({"train.csv": as_csv(), "train.jsonl": as_json_lines(ROWS[1:])}, "could be the training data"),
        ({"train.jsonl": as_json_lines(), "train_raw.jsonl": as_json_lines()}, "(train.jsonl, train_raw.jsonl): keep"),
        ({"train_v1.jsonl": as_json_lines(), "train_v2.jsonl": as_json_lines()}, "could be the train part"),
        ({"train.csv": as_csv(), "dev.csv": as_csv(), "dev2.csv": as_csv()}, "could be the valid part"),
        ({"a.csv": "calm sea,1\ngale,2"}, "if the file has no header, add a first line that names the columns"),
        ({"Winds": "1\tcalm sea\n2\tgale"}, "if the file has no header"),
        ({"a.csv": "Winds;\nreport;force\ncalm;1"}, "line 2: the header has no column text, only report, force"),
        ({"a.csv": "Winds, 1998\n\nreport,force\ncalm,1"}, "line 3: the header has no column text, only report, force"),
        ({"a.tsv": '"text"\t"label"\n"1"\t"calm"\t"a"'}, "in R, use write.csv"),
        ({"a.tsv": '"text"\t"label"\n"a \\"calm\\" sea"\t"a"'}, "double the quotes"),
        ({"a.xlsx": b"PK\3\4\x14\0"}, "save a spreadsheet as CSV"),
        ({"train.txt": "__label__fog __label__rain wet"}, "line 1: the label ['fog', 'rain'] is a list"),
        *(
            ({"a.csv": as_csv(days("fog", "rain", both))}, "is a list")
            for both in ("['fog' 'rain']", "[0, 1]", "{fog,rain}", 'c("fog", "rain")', "fog, rain", "rain|fog")
        ),
        ({"a.csv": as_csv(days(*(str(fifths / 5) for fifths in range(26))))}, "are real-valued scores"),
        *(
            ({"a.csv": as_csv(days(*pair))}, "are two spellings of one label")
            for pair in (("no wind", "No_Wind"), ("1", "+1"), ("b\xf6", "bo\u0308"), ("a", "a\u200b"), ("a", "a."))
        ),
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
    others = {f"val/{name}.txt": text.replace(name, f"{name} gale") for name, text in lines.items()}
    load(tmp_path / "data", {f"train/{name}.txt": text for name, text in lines.items()} | others)
    usual = {"task": "passages", "model": f"hf:{tmp_path}/bert", "data_dir": tmp_path / "data", "lr": 1, "epochs": 1}
    usual |= {"batch_size": 2, "data_options": {"class_files": "auto"}}
    return lambda **keys: classification(Recipe(**usual | keys))


def test_evaluations_during_training_read_a_subset_and_the_last_one_reads_all(task, tmp_path, learners, capsys):
    load(
        tmp_path / "long",
        {"train.csv": as_csv([("calm", "calm"), ("gale", "gale")]), "dev.csv": as_csv(days("calm", "gale"))},
    )
    keys = {"data_dir": tmp_path / "long", "data_options": {"interim_samples": 6}, "eval_every": 1}
    made, seen = task(**keys), []
    assert "evaluations during training use 6 of the 24 held-out texts" in capsys.readouterr().err
    score = made.score
    made.score = lambda model, batch: seen.append(batch[1].bincount().tolist()) or score(model, batch)
    recipe = Recipe(task="passages", model="bert", lr=0.01, batch_size=2, max_steps=3, eval_every=1)
    trainer = Trainer(recipe, made, learners, tmp_path)
    trainer.train()
    trainer.close()
    assert seen == [[3, 3], [3, 3], [3, 3], [12, 12]], "the last model is also compared with the best on the subset"


def test_a_run_keeps_its_samples_after_the_table_has_moved_and_grown(task, tmp_path):
    load(tmp_path / "old", {"a.csv": as_csv(days("calm", "gale"))})
    first = task(data_dir=tmp_path / "old")
    (tmp_path / RECORDS).mkdir()
    first.save_data_record(tmp_path / RECORDS)
    load(tmp_path / "new", {"a.csv": as_csv(rows := days("calm", "gale", each=40)[::-1]), "dev.csv": as_csv(rows)})
    first.recipe.data_dir, first.recipe.stored_run = tmp_path / "new", tmp_path
    assert classification(first.recipe).parts == first.parts


@pytest.fixture
def run_on_table(task, tmp_path, learners):
    """A run on table/a.csv, and the parts that it has recorded."""
    load(tmp_path / "table", {"a.csv": as_csv(days("calm", "gale"))})
    first = task(data_dir=tmp_path / "table", max_steps=1, lr=0.01)
    return train(first.recipe, first, learners, tmp_path / "run"), first.parts


def test_texts_that_an_earlier_run_was_trained_on_are_not_held_out(task, run_on_table, tmp_path):
    run, parts = run_on_table
    new = [("calm sea", "calm"), ("gale", "gale")]
    load(tmp_path / "table", {"a.csv": as_csv([*parts["train"], *new])})
    fresh, second = (task(data_dir=tmp_path / "table", init_from=place).parts for place in (None, run))
    assert set(parts["train"]) & set(fresh["heldout"]), "without init_from some would be held out"
    assert (set(second["train"]), second["heldout"]) == (set(parts["train"]), new)


def test_a_newer_table_is_scored_only_if_it_is_named(task, run_on_table, tmp_path, capsys):
    run, parts = run_on_table
    before = evaluate(run)
    text, _ = parts["heldout"][0]
    load(tmp_path / "table", {"a.csv": as_csv([*parts["train"], (text, "gale"), parts["heldout"][1], ("sea", "gale")])})
    assert evaluate(run) == before and "have other labels ('gale' instead of 'calm')" in capsys.readouterr().err
    scores = evaluate(run, "--data-dir", tmp_path / "table")
    assert [group["samples"] for group in scores["groups"].values()] == [0, 3] and not scores["training_samples"]

    load(tmp_path / "table", {"a.csv": as_csv([*parts["train"][1:], *parts["heldout"]])})
    recipe = task(data_dir=tmp_path / "table").recipe
    recipe.stored_run = run
    assert "1 of the run's training texts are missing" in classification(recipe).resume_problem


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
    assert "bert" in error_line(DataError, task)


@pytest.mark.parametrize("rank", [0, 2])
def test_the_exported_folder_gives_the_logits_of_the_trained_model(task, tmp_path, rank):
    peft = pytest.importorskip("peft")
    made, target = task(model_options={"lora_rank": rank}), tmp_path / "exported"
    model = made.make_model().eval()
    for weight in filter(lambda weight: weight.requires_grad, model.parameters()):
        torch.nn.init.normal_(weight)
    assert "which a folder needs" in error_line(UserError, model_folder.copy, tmp_path, target)
    model_folder.prepare(tmp_path, made, model)
    file, keys = model_folder.copy(tmp_path, target)
    export.save({name: model.state_dict()[key] for name, key in keys.items()}, file)
    assert json.loads((target / "classes.json").read_text()) == ["calm", "gale", "sea"]
    if rank:
        loaded = peft.AutoPeftModelForSequenceClassification.from_pretrained(target, num_labels=3)
        assert not any("embeddings" in name for name in keys)
        assert "already holds a full model" in error_line(
            UserError, model_folder.check_target, tmp_path, tmp_path / "bert"
        )
    else:
        loaded = transformers.AutoModelForSequenceClassification.from_pretrained(target)
        assert loaded.config.id2label == {0: "calm", 1: "gale", 2: "sea"}
    inputs = transformers.AutoTokenizer.from_pretrained(target)("sea gale", return_tensors="pt")
    torch.testing.assert_close(loaded.eval()(**inputs).logits, model(torch.tensor([[2, 7, 6, 3]])).logits)
