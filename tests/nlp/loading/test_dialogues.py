"""A lone file, a named column, conversations and prompts give the tokens that transformers would give."""

import configparser
import json

import pytest
from conftest import REPOSITORY, error_line
from support.dialogues import TEMPLATE, save_tokenizer, write
from support.sample_text import lines_in, task

from benchmarks.common.loading import tables
from benchmarks.nlp.loading import corpora, token_files
from benchmarks.nlp.loading.texts import Text
from benchmarks.nlp.loading.tokenizing import ExistingTokenizer
from horovod_dpsgd.errors import DataError

pytestmark = pytest.mark.usefixtures("cache")
QUESTION, ANSWER = "Add: \n\n1, 2", "3"
CHAT = [{"role": "user", "content": QUESTION}, {"role": "assistant", "content": ANSWER}]
RECORDS = {
    "messages": {"prompt": "not read", "messages": CHAT},
    "sharegpt": {"conversations": [{"from": "human", "value": QUESTION}, {"from": "gpt", "value": ANSWER}]},
    "alpaca": {"instruction": "Add: ", "input": "1, 2", "output": 3},
    "alpaca without input": {"Instruction": QUESTION, "Output": ANSWER},
    "dolly": {"instruction": "Add: ", "context": "1, 2", "response": ANSWER},
    "parts": {"messages": [turn | {"content": [{"type": "text", "text": turn["content"]}]} for turn in CHAT]},
    "pandas": {"messages": repr(CHAT)},
    "prompt": {"prompt": QUESTION, "completion": f"{ANSWER}</s>"},
    "prompt as messages": {"prompt": CHAT[:1], "completion": CHAT[1:]},
}


def tokens(path, column=None):
    source = ExistingTokenizer(str(path.parent / "tokenizer"), may_fetch=False)
    text = corpora.find("text", path, "valid", False, column and (column,), source).train
    return token_files.load(text, source, "train").numbers.tolist()


@pytest.mark.parametrize("name", ["input.txt", "story.md", "a.jsonl", "a.json", "a.csv", "a.parquet"])
def test_a_lone_file_is_read_in_its_folder_or_by_itself(tmp_path, name):
    (tmp_path / "README.md").write_text("About it")
    is_table = name.startswith("a.")
    if is_table:
        write(tmp_path / name, [{"text": "other", "Content": line} for line in ("one, two", "three")])
    else:
        (tmp_path / name).write_text("one, two\nthree")
    for place in (tmp_path, tmp_path / name):
        found = corpora.find("text", place, "valid", False, ("content",) if is_table else None)
        assert lines_in(found.train) == ["one, two", "three"] and found.heldout is None


def test_of_two_files_none_is_chosen(tmp_path):
    (tmp_path / "input.txt").write_text("a")
    write(tmp_path / "more.jsonl", [{"text": "a"}])
    assert "or pass it as --data-dir" in error_line(DataError, task, "text", tmp_path)


@pytest.mark.parametrize("suffix", ["jsonl", "json", "parquet", "csv"])
@pytest.mark.parametrize("layout", RECORDS)
def test_every_layout_has_the_tokens_of_the_chat_template(tmp_path, layout, suffix):
    expected = save_tokenizer(tmp_path).apply_chat_template(CHAT, return_dict=True)["input_ids"]
    assert expected.count(0) == 1
    assert tokens(write(tmp_path / f"a.{suffix}", [RECORDS[layout]] * 2)) == expected * 2


@pytest.mark.parametrize(
    ("template", "record", "expected"),
    [
        (None, RECORDS["alpaca"], f"{QUESTION}\n3</s>"),
        (None, {"instruction": "Greet", "input": float("nan"), "output": "Hi"}, "Greet\nHi</s>"),
        (None, {"prompt": "It is", "completion": " blue</s>"}, "It is blue</s>"),
        (TEMPLATE, {"prompt": "<s>[user] a", "completion": "b"}, "<s>[user] ab</s>"),
        (TEMPLATE, {"system": "s", "messages": CHAT[1:]}, "<s>[system] \ns</s>[assistant] \n3</s>"),
    ],
)
def test_records_become_this_text(tmp_path, template, record, expected):
    tokenizer = save_tokenizer(tmp_path, template)
    assert tokenizer.decode(tokens(write(tmp_path / "a.jsonl", [record]))) == expected


@pytest.mark.parametrize("suffix", ["jsonl", "json"])
def test_a_conversation_may_be_a_bare_list_of_messages(tmp_path, suffix):
    expected = save_tokenizer(tmp_path).apply_chat_template(CHAT, return_dict=True)["input_ids"]
    assert tokens(write(tmp_path / f"a.{suffix}", [CHAT] * 2)) == expected * 2


def test_cached_tokens_depend_on_the_column_and_the_template(tmp_path, monkeypatch):
    monkeypatch.setattr(ExistingTokenizer, "state", lambda _: "a name on the hub, whose files may change")
    tokenizer, path = save_tokenizer(tmp_path), write(tmp_path / "a.jsonl", [{"a": "x", "b": "y", "chat": CHAT[1:]}])
    decoded = [tokenizer.decode(tokens(path, column)) for column in ("a", "b", "chat")]
    assert decoded == ["x\n", "y\n", "<s>[assistant] \n3</s>"]
    save_tokenizer(tmp_path, "{{ messages[0].content }}!")
    assert tokenizer.decode(tokens(path, "chat")) == "3!"


@pytest.mark.parametrize(
    ("template", "records", "cause"),
    [
        (None, [{"messages": CHAT}], "the tokenizer has none: choose a chat model (--set model=hf:NAME)"),
        (None, [{"content": "a"}], "has no column text, only content: --set data_options.text_column=NAME"),
        (None, [RECORDS["prompt"], {"prompt": "a", "completion": None}], "line 2: the record has no completion"),
        ("{{ raise_exception('roles must alternate') }}", [{"messages": CHAT}], "line 1: roles must alternate"),
        *(
            (TEMPLATE, [{"messages": CHAT}, {"messages": messages}], f"a.jsonl, line 2: {cause}")
            for messages, cause in (
                ([], "[] is not a list of messages"),
                (["Hi"], "['Hi'] is not a list of messages"),
                ([CHAT[0], {"role": "asistant", "content": "a"}], "message 2 needs a role"),
                ([{"role": "user", "text": "a"}], "message 1 needs a text as its content"),
            )
        ),
    ],
)
def test_what_cannot_be_rendered_is_named(tmp_path, template, records, cause):
    save_tokenizer(tmp_path, template)
    assert cause in error_line(DataError, tokens, write(tmp_path / "a.jsonl", records))


def test_a_run_says_what_it_reads_and_what_the_loss_covers(tmp_path, capsys):
    save_tokenizer(tmp_path)
    path = write(tmp_path / "a.csv", [{"chat": CHAT}] * 20)
    task("text", path, vocabulary=None, tokenizer=str(tmp_path / "tokenizer"), text_column="chat")
    said = capsys.readouterr().err
    assert f"read {path} (20 records)" in said and "by the tokenizer's chat template" in said
    assert "the loss covers all tokens, prompts included" in said


@pytest.mark.parametrize("suffix", ["jsonl", "parquet", "csv"])
@pytest.mark.parametrize("stored", [dict, json.dumps])
@pytest.mark.parametrize("printed", ["f.arguments | tojson", "f.arguments", "'' + f.arguments"])
def test_tools_and_arguments_reach_the_template_as_it_expects_them(tmp_path, suffix, stored, printed):
    template = "{% set f = messages[0].tool_calls[0].function %}{{ tools[0].name }}{{ " + printed + " }}"
    calls = [{"name": "f", "arguments": stored({key: 1})} for key in "xy"]
    records = [{"messages": [{"role": "gpt", "function_call": call}], "tools": '[{"name": "f"}]'} for call in calls]
    tokenizer = save_tokenizer(tmp_path, template)
    assert tokenizer.decode(tokens(write(tmp_path / f"a.{suffix}", records))) == 'f{"x": 1}f{"y": 1}'


def test_a_template_gets_its_variables_and_a_fixed_date(tmp_path):
    tokenizer = save_tokenizer(tmp_path, "\n{{ tone }} {{ strftime_now('%d %b %Y') }}")
    path = write(tmp_path / "a.jsonl", [{"messages": CHAT, "chat_template_kwargs": {"tone": "dry"}}])
    assert tokenizer.decode(tokens(path)) == "\ndry 26 Jul 2024"


@pytest.mark.parametrize(("layout", "was_misread"), [("alpaca", False), ("dolly", True)])
def test_an_earlier_run_continues_on_other_tokens_only_if_it_misread_them(tmp_path, layout, was_misread):
    save_tokenizer(tmp_path)
    path = write(tmp_path / "a.jsonl", [RECORDS[layout]] * 4)  # 5 % of them do not fill a block
    made = task("text", path, vocabulary=None, tokenizer=str(tmp_path / "tokenizer"))
    earlier = {"samples": made.samples, "loss of guessing": made.chance_loss}
    assert made.continues(earlier) and not made.continues(made.known_by() | {"samples": 1})
    assert made.continues(earlier | {"samples": 1}) == was_misread


def test_the_extra_for_text_lacks_only_torchvision():
    (setup := configparser.ConfigParser()).read(REPOSITORY / "setup.cfg")
    train, nlp, text = (set(setup["options.extras_require"][name].split()) for name in ("train", "nlp", "text"))
    assert text == {line for line in train | nlp if not line.startswith("torchvision")}


@pytest.mark.parametrize("reader", [None, tables.json_rows])
def test_texts_that_version_0_3_has_prepared_keep_their_key(tmp_path, reader):
    (path := tmp_path / "train").write_text("")
    assert Text((path,), reader).state() == [(str(path.resolve()), 0, path.stat().st_mtime_ns)]
