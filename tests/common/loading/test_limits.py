"""Input beyond the stated limits is refused in one line, with its file and line."""

import pytest
from conftest import REPOSITORY, error_line
from support.chats import COUNTING, chat_task
from support.dialogues import write

from benchmarks.common.loading import limits, tables
from benchmarks.common.trained_model import Request
from benchmarks.nlp.chat_task import ChatTask
from benchmarks.nlp.inference import inputs
from benchmarks.nlp.loading import labelled, messages
from benchmarks.nlp.loading.texts import Text
from horovod_dpsgd.errors import DataError

pytestmark = pytest.mark.usefixtures("cache")


@pytest.mark.parametrize("depth", [limits.MAX_DEPTH + 1, 100_000])
@pytest.mark.parametrize("layout", ['{"a": "[[["}\n\n%s\n', '[\n{"a": "\\"]]]"},\n%s\n]'])
def test_deep_json_is_refused(tmp_path, layout, depth):
    path = tmp_path / "a.json"
    path.write_text(layout % ('{"a": ' * depth + "1" + "}" * depth))
    assert f"{path}, line 3: the JSON is nested more" in error_line(DataError, list, tables.records(path))


def test_json_at_the_limit_is_read(tmp_path):
    path = tmp_path / "a.jsonl"
    path.write_text('{"a": ' * limits.MAX_DEPTH + "1" + "}" * limits.MAX_DEPTH)
    assert len(list(tables.records(path))) == 1


def test_deep_json_in_a_cell_is_no_conversation():
    assert not messages.is_chat(["[" * 100_000])


@pytest.mark.parametrize(
    ("record", "cause"),
    [
        ({"messages": messages.exchange("a", "b") * 3}, "6 messages, and the limit is 4"),
        ({"messages": messages.exchange("a", "b" * 300)}, "characters, and the limit is 300"),
        ({"messages": messages.exchange("a", "b"), "tools": [{"name": "c" * 300}]}, "characters, and the limit is 300"),
    ],
)
def test_a_large_conversation_is_refused_unless_the_run_began_with_it(tmp_path, monkeypatch, record, cause):
    monkeypatch.setattr(limits, "MAX_CHARACTERS", 300)
    monkeypatch.setattr(limits, "MAX_MESSAGES", 4)
    recipe = chat_task(tmp_path, COUNTING).recipe
    records = [{"messages": messages.exchange("a", "b"), "unread": "c" * 300}, record]
    line = error_line(DataError, chat_task, tmp_path, records)
    assert line.startswith(f"{tmp_path}/a.jsonl, line 2: ") and line.endswith(cause)
    recipe.data_version = 2
    assert ChatTask(recipe).samples == 1


def test_a_large_text_is_neither_trained_on_nor_predicted(tmp_path):
    path = write(tmp_path / "a.jsonl", [{"text": "a" * size, "label": "x"} for size in (1, limits.MAX_CHARACTERS + 1)])
    expected = f"{path}, line 2: it has 5,000,001 characters, and the limit is 5,000,000"
    reader = labelled.Reader(("text", "label"), print)
    assert error_line(DataError, reader.part, Text((path,), tables.json_rows), path, "") == expected
    skipped = []
    assert len(list(inputs.read(Request([path], [], print, skipped.append), ["text"]))) == 1
    assert skipped == [expected]


def test_the_manual_states_the_limits():
    table = (REPOSITORY / "docs/data.md").read_text().partition("## Limits of size")[2]
    assert all(f"{limit:,} " in table for limit in (limits.MAX_CHARACTERS, limits.MAX_MESSAGES, limits.MAX_DEPTH))
