"""Tables and transcripts that are probably misread get a warning, and ordinary ones get none."""

import json

import pytest
from support.speech import write

from benchmarks.asr.loading import corpora, requested
from benchmarks.common.trained_model import Request


def warnings_for(folder, **columns):
    columns = {"file": ["a.wav", "b.wav"], "text": ["yes", "no"]} | columns
    rows = [dict(zip(columns, cells, strict=True)) for cells in zip(*columns.values(), strict=True)]
    for row in rows:
        write(folder / row["file"], b"")
    write(folder / "train.jsonl", "\n".join(map(json.dumps, rows)))
    said = []
    corpora.find(folder, None, None, command=corpora.PREPARE._replace(say=said.append))
    return "\n".join(line for line in said if line.startswith("warning"))


@pytest.mark.parametrize("column", ["stop", "end", "duration"])
def test_a_start_needs_an_end(tmp_path, capsys, column):
    assert ("--end-column" in warnings_for(tmp_path, start=[0, 1], **{column: [1, 2]})) == (column == "stop")
    list(requested.recordings(Request([tmp_path / "train.jsonl"], [], print, pytest.fail)))
    assert capsys.readouterr().err.count("but no end") == (column == "stop")


@pytest.mark.parametrize(
    "times", ["0 24000", "0.5\t1.25", "[00:00.000 --> 00:02.000]", "[0.00s -> 2.00s]", "1\n00:00:01,000", "<|0.00|>"]
)
def test_times_before_all_transcripts_are_named(tmp_path, times):
    assert "--text-column" in warnings_for(tmp_path, text=[f"{times} yes", f"{times} no"])
    assert not warnings_for(tmp_path, text=[f"{times} yes", "no"])


def test_spoken_digits_are_no_times(tmp_path):
    assert not warnings_for(tmp_path, text=["1 2 3", "4 7 1 1"])


def test_several_languages_are_named(tmp_path):
    assert "several languages (de, es)" in warnings_for(tmp_path, Language=["de", "es"])
    assert not warnings_for(tmp_path, locale=["en-US", "en_GB"])
