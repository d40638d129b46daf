"""Very large input is read with a warning, and JSON that is too deep is refused. Both name its file and line."""

import os

import pytest
from conftest import REPOSITORY, error_line
from support.chats import chat_task
from support.dialogues import write

from benchmarks.common.loading import limits, tables
from benchmarks.common.trained_model import Request
from benchmarks.nlp.chat_task import ChatTask
from benchmarks.nlp.inference import inputs
from benchmarks.nlp.loading import dialogues, labelled, messages
from benchmarks.nlp.loading.texts import Text
from horovod_dpsgd.errors import DataError

pytestmark = pytest.mark.usefixtures("cache")


@pytest.mark.parametrize("layout", ['{"a": "[[["}\n\n%s\n', '[\n{"a": "\\"]]]"},\n%s\n]'])
def test_deep_json_is_refused(tmp_path, layout):
    depth = 100_000
    path = tmp_path / "a.json"
    path.write_text(layout % ('{"a": ' * depth + "1" + "}" * depth))
    assert f"{path}, line 3: the JSON is nested more" in error_line(DataError, list, tables.records(path))


def test_json_that_python_can_parse_is_read(tmp_path):
    depth = 2 * limits.SAFE_DEPTH
    path = tmp_path / "a.jsonl"
    path.write_text('{"a": ' * depth + "1" + "}" * depth)
    assert len(list(tables.records(path))) == 1


def test_deep_json_in_a_cell_is_no_conversation():
    assert not messages.is_chat(["[" * 100_000])


@pytest.mark.parametrize(
    "record",
    [
        {"messages": messages.exchange("a", "b" * 300)},
        {"messages": messages.exchange("a", "b"), "tools": [{"name": "c" * 300}]},
    ],
)
def test_a_large_conversation_is_trained_on_and_named(tmp_path, monkeypatch, capsys, record):
    monkeypatch.setattr(limits, "MANY_CHARACTERS", 300)
    task = chat_task(tmp_path, [{"messages": messages.exchange("a", "b"), "unread": "c" * 300}, record])
    assert len(task.train) + len(task.heldout) == 2
    (line,) = (line for line in capsys.readouterr().err.splitlines() if "may take minutes" in line)
    assert line.startswith(f"warning: {tmp_path}/a.jsonl, line 2 has ")


def test_a_huge_conversation_trains_the_same_tokens_without_being_tokenized_whole(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "MANY_CHARACTERS", 100)
    monkeypatch.setattr(limits, "MAX_CONVERSATION", 300)
    lengths = []
    parts = dialogues.Dialogues.parts

    def measured(text):
        for part in parts(text):
            lengths.append(len(part.text))
            yield part

    monkeypatch.setattr(dialogues.Dialogues, "parts", measured)
    task = chat_task(tmp_path, [{"messages": messages.exchange("a", digit * 300)} for digit in "12"])
    assert set(lengths) == {100}
    monkeypatch.setattr(limits, "MAX_CONVERSATION", 1000)
    os.utime(task.recipe.data_dir, (0, 0))  # so that its tokens are not taken from the cache
    whole = ChatTask(task.recipe)
    assert sorted(map(list, [*task.train, *task.heldout])) == sorted(map(list, [*whole.train, *whole.heldout]))
    assert max(lengths) > 300


@pytest.mark.parametrize("is_predicted", [False, True])
def test_a_large_text_is_read_and_named(tmp_path, capsys, is_predicted):
    sizes = (1, limits.MANY_CHARACTERS + 1)
    path = write(tmp_path / "a.jsonl", [{"text": "a" * size, "label": "x"} for size in sizes])
    if is_predicted:
        samples = list(inputs.read(Request([path], [], print, print), ["text"]))
    else:
        samples = labelled.Reader(("text", "label"), print).part(Text((path,), tables.json_rows), path, "")
    assert len(samples) == 2
    assert f"warning: {path}, line 2 has 5,000,001 characters" in capsys.readouterr().err


def test_the_manual_states_the_limits():
    section = (REPOSITORY / "docs/data.md").read_text().partition("## Limits of size")[2]
    for limit in (limits.MANY_CHARACTERS, limits.MAX_CONVERSATION, limits.SAFE_DEPTH):
        assert f"{limit:,} " in section
