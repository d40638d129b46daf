"""`predict` finds the utterances of Kaldi's data folders."""

from pathlib import Path

import pytest
from support.speech import write

from benchmarks.asr.loading import requested
from benchmarks.common.trained_model import Request


@pytest.fixture
def data(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("far/talk.wav", "data/eval/near.wav", "data/eval/utt2spk", "data/eval/feats.scp", "data/new.wav"):
        write(Path(name), "")
    write(Path("data/eval/wav.scp"), "one sox far/talk.wav -t wav - remix 2 |\ntwo near.wav\n")
    write(Path("data/eval/split2/1/wav.scp"), "two ../../near.wav\n")
    return Path("data/eval")


def found(*paths):
    skipped = []
    samples = requested.recordings(Request(list(map(Path, paths)), [], print, skipped.append))
    return [(each.name, each.path.name, part.begin, part.end, part.channel) for each, part in samples], skipped


@pytest.mark.parametrize("names", [["wav.scp"], ["segments", "utt2spk", "wav.scp"]])
def test_each_segment_is_one_input(data, names):
    write(data / "segments", "u1 one 0 2\nu2 two 1 -1\nu3 three 0 1\n")
    expected = [("u1", "talk.wav", 0, 2, 2), ("u2", "near.wav", 1, None, None)]
    assert found(*(data / name for name in names)) == (expected, [f"{data}: u3 has no recording"])


@pytest.mark.parametrize("recording", ["near.wav", "near.mkv", "near"])
@pytest.mark.parametrize("is_expanded", [False, True])
def test_recordings_beside_their_tables_are_read_once_and_whole(data, recording, is_expanded):
    (data / "near.wav").rename(data / recording)
    (data / "split2/1/wav.scp").unlink()
    write(data / "wav.scp", f"two {recording}\n")
    write(data / "segments", "u1 two 0 2\nu2 two 2 3\n")
    paths = sorted(data.iterdir()) if is_expanded else [data]
    assert found(*paths) == ([(f"{data}/{recording}", recording, 0, None, None)], [])


def test_a_manifest_beside_the_tables_replaces_them(data):
    write(data / "list.csv", "file\nnear.wav\n")
    samples, _ = found(data / "list.csv", data / "wav.scp")
    assert [file for _, file, *_ in samples] == ["near.wav"]


def test_the_tables_in_a_folder_count_only_if_it_has_no_recordings(data, capsys):
    write(data / "segments", "u1 one 0 2\nu2 two 1 2\n")
    whole = [("data/eval/near.wav", "near.wav", 0, None, None), ("data/new.wav", "new.wav", 0, None, None)]
    assert found(data) == (whole[:1], []) and f"name {data}/wav.scp" in capsys.readouterr().err
    assert found("data") == (whole, [])
    Path("data/new.wav").unlink()
    (data / "near.wav").unlink()
    assert found(data)[0][0] == ("u1", "talk.wav", 0, 2, 2)
    write(Path("data/utt20"), "")  # a recording without a suffix, named like Kaldi's utt2spk
    samples, _ = found("data")
    assert {name for name, *_ in samples} - {"u2"} == {"u1", "data/utt20"}


def test_a_damaged_table_is_named(data):
    write(data / "segments", "u1 one\n")
    samples, (problem,) = found(data / "wav.scp")
    assert not samples and problem.startswith(f"{data}/segments: u1 one")
