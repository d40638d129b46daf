"""Which recordings Whisper's reader leaves out, and that a resumed run gets the same ones."""

import sys
import tracemalloc

import pytest
from support.speech import encode, noise
from support.whisper import record, save_whisper, whisper_task, write_corpus

from benchmarks.asr.loading import features
from horovod_dpsgd.errors import DataError

pytest.importorskip("transformers")
pytestmark = pytest.mark.usefixtures("cache")


@pytest.fixture(scope="module")
def model(folder):
    return save_whisper(folder / "whisper")


@pytest.fixture
def data(tmp_path):
    return write_corpus(tmp_path / "vowels")


def test_a_run_that_began_without_pyav_keeps_its_recordings(model, data, monkeypatch, capsys):
    for speaker in ("ann", "cy"):
        encode(data / speaker / "memo.m4a", noise(1))
        (data / speaker / "memo.txt").write_text(speaker)
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "av", None)
        task = whisper_task(model, data)
    resumed = task.reader.recorded_parts(data, task.samples_in_use())
    assert resumed.train == task.parts["train"]
    assert [each[:3] for each in resumed.heldout] == [each[:3] for each in task.parts["heldout"]]
    assert "has changed" not in capsys.readouterr().err
    assert whisper_task(model, data).samples == task.samples + 1


def test_files_that_an_older_decoder_judged_otherwise_are_not_edited_data(model, data, tmp_path, monkeypatch, capsys):
    def duration(path, _excerpt):
        if path.parent.name == unreadable_speaker and path.stem != "a":
            raise DataError(f"{path} is cut short")
        return 1

    monkeypatch.setattr(features, "duration", duration)
    unreadable_speaker = "cy"
    task = whisper_task(model, data)
    unreadable_speaker = "ann"
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "newer"))
    assert not task.reader.recorded_parts(data, task.samples_in_use()).resume_problem
    warnings = capsys.readouterr().err
    assert "but can now: cy/" in warnings and "has changed" not in warnings


def test_a_huge_transcript_is_left_out_unread(model, data):
    reader = whisper_task(model, data).reader
    for speaker in ("ann", "cy"):
        (data / speaker / "e.txt").write_text("and so on " * 2_000_000)
    tracemalloc.start()
    try:
        parts = reader.new_parts(data, None)
        assert tracemalloc.get_traced_memory()[1] < 10 * 2**20
    finally:
        tracemalloc.stop()
    assert (len(parts.train), len(parts.heldout)) == (11, 5)
    assert ("cy/e", "held-out", "have a transcript of more than 1,000,000 characters") in reader.unusable


def test_names_of_unusable_recordings_are_no_formulas(model, data):
    for name in ("=1+1", '"=2"', "x\t=3"):
        record(data / f"{name}.wav", "e", text="")
    assert {row[0] for row in whisper_task(model, data).reader.unusable} == {"'=1+1", '\'"=2"', "x =3"}
