"""Speech corpora: transcripts and tables as Kaldi and users write them, and where their recordings are."""

from __future__ import annotations

import gzip
import os
import re
from pathlib import Path

import numpy as np
import pytest
import soundfile
from support.speech import NFC, NFD, SENTENCES, write, write_kaldi_style

from benchmarks.asr.loading import corpora, features
from benchmarks.asr.loading.corpora import RecordedUtterance
from benchmarks.asr.loading.kaldi_tables import read_table
from horovod_dpsgd.errors import DataError


@pytest.mark.parametrize("separator", ["\u2028", "\f", "\x85", "\v", "\x1c"])
def test_only_line_ends_end_a_line(tmp_path, separator):
    write(tmp_path / "text", f"a HELLO{separator}WORLD\r\nb GO\r\n")
    write(tmp_path / "utt2spk", "\ufeffa ann\nb bob\n")
    assert [(s.name, s.speaker, s.words) for s in corpora.read(tmp_path)] == [
        ("a", "ann", ("hello", "world")),
        ("b", "bob", ("go",)),
    ]


def test_names_are_the_same_in_both_forms_of_their_accents(tmp_path):
    write(tmp_path / "text", f"{NFC}-1 GO\n{NFD}-2 GO\n")
    write(tmp_path / "utt2spk", f"{NFD}-1 {NFC}\n{NFC}-2 {NFD}\n")
    write(tmp_path / "audio" / f"{NFD}-1.wav", b"")
    write(tmp_path / "audio" / f"{NFC}-2.wav", b"")
    found = corpora.read(tmp_path)
    assert [spoken.name for spoken in found] == [f"{NFC}-1", f"{NFC}-2"]
    assert {spoken.speaker for spoken in found} == {NFC}
    assert all(spoken.audio.is_file() for spoken in found)
    write(tmp_path / "wav.scp", f"{NFC}-1 audio/{NFC}-1.wav\n{NFC}-2 audio/{NFD}-2.wav\n")
    assert all(spoken.audio.is_file() for spoken in corpora.read(tmp_path))
    write(tmp_path / "text", f"{NFC} GO\n{NFD} GO\n")
    with pytest.raises(DataError, match="text, line 2: there is a line for jürgen already"):
        read_table(tmp_path / "text")


# ---- where the sound is ----


def test_files_are_found_from_where_the_command_is_given(tmp_path, monkeypatch):
    write(tmp_path / "data" / "train" / "text", "a GO\n")
    write(tmp_path / "data" / "train" / "wav.scp", "a wavs/a.wav\n")
    write(tmp_path / "wavs" / "a.wav", b"")
    monkeypatch.chdir(tmp_path)
    parts = {"train": corpora.read(Path("data/train"))}
    assert parts["train"][0].audio == Path("wavs/a.wav")
    corpora.check_audio(parts)
    write(tmp_path / "data" / "train" / "wav.scp", "a wavs\\a.wav\r\n")
    assert corpora.read(Path("data/train"))[0].audio == Path("wavs/a.wav")
    write(tmp_path / "data" / "train" / "wavs" / "a.wav", b"")
    # A file beside the table comes first
    assert corpora.read(Path("data/train"))[0].audio == Path("data/train/wavs/a.wav")


def test_parts_of_a_corpus_may_share_their_recordings(tmp_path):
    """speechocean762 has train/wav.scp, test/wav.scp, and WAVE/ beside them."""
    for part, speaker in (("train", "1"), ("test", "3")):
        write(tmp_path / part / "text", f"{speaker}1 GO\n")
        write(tmp_path / part / "wav.scp", f"{speaker}1\tWAVE/SPEAKER{speaker}/{speaker}1.WAV\n")
        write(tmp_path / "WAVE" / f"SPEAKER{speaker}" / f"{speaker}1.WAV", b"")
        assert corpora.read(tmp_path / part)[0].audio == tmp_path / f"WAVE/SPEAKER{speaker}/{speaker}1.WAV"


def test_a_transcript_may_name_the_file(tmp_path):
    for name, file in (("a.wav", "audio/a.wav"), ("clips/ann/b.wav", "clips/ann/b.wav")):
        write(tmp_path / "text", f"{name} GO\n")
        write(tmp_path / file, b"")
        assert [spoken.audio for spoken in corpora.read(tmp_path)] == [tmp_path / file]


def test_where_no_file_is_there_it_is_said_where_it_was_looked_for(tmp_path):
    write(tmp_path / "text", "a GO\n")
    with pytest.raises(
        DataError, match=r"none of the 1 utterances of the train part .* no audio for a: a\.\*, audio/a\.\* or "
    ):
        corpora.check_audio({"train": corpora.read(tmp_path)})
    write(tmp_path / "wav.scp", "a wavs/a.wav\n")
    with pytest.raises(DataError) as raised:
        corpora.check_audio({"train": corpora.read(tmp_path)})
    assert f"{tmp_path}/wavs/a.wav does not exist, nor is it in a folder above or in {Path.cwd()}" in str(raised.value)


@pytest.mark.parametrize("place", ["/moved", "moved"])
def test_a_missing_recording_is_looked_for_once_in_each_place(tmp_path, monkeypatch, place):
    write(tmp_path / "text", "a GO\n")
    write(tmp_path / "wav.scp", f"a flac -c -d -s {place}/a.flac |\n")
    asked, stat = [], os.stat
    monkeypatch.setattr(os, "stat", lambda path, **options: asked.append(str(path)) or stat(path, **options))
    corpora.read(tmp_path)
    looks = [path for path in asked if path.endswith("a.flac")]
    assert len(looks) == len(set(looks)) == (1 if place == "/moved" else 2 + len(tmp_path.parents))


@pytest.fixture
def conversation(tmp_path) -> np.ndarray:
    """A file conversation.wav of two seconds and two channels, float32 [16000, 2]."""
    sound = np.random.default_rng(0).integers(-(2**14), 2**14, (16_000, 2), np.int16)
    soundfile.write(tmp_path / "conversation.wav", sound, 8_000)
    return sound.astype(np.float32) / 2**15


def heard(folder: Path, rate: int = 8_000) -> dict[str, np.ndarray]:
    return {spoken.name: features.read_audio(spoken.audio, rate, spoken.excerpt) for spoken in corpora.read(folder)}


@pytest.mark.parametrize(
    ("command", "channel"),
    [
        ("sph2pipe -f wav -p -c 1 FILE |", 1),
        ("/kaldi/tools/sph2pipe_v2.5/sph2pipe -f wav -c 2 -p FILE|", 2),
        ("sph2pipe -f wav 'FILE' |", None),
        ("flac -c -d -s FILE |", None),
        ("wav-copy FILE - |", None),
        ("cat FILE 2>/dev/null |", None),
        ("sox FILE -t wav - remix 2 |", 2),
        ("sox -t wav FILE -r 8k -b 16 -c 1 -e signed-integer -t wav - |", None),
        ("sph2pipe -f wav -p -c 2 FILE | sox -t wav - -r 8000 -t wav - |", 2),
    ],
)
def test_the_usual_commands_of_kaldis_tables_need_no_programs(tmp_path, monkeypatch, conversation, command, channel):
    monkeypatch.setenv("PATH", "")
    write(tmp_path / "text", "a GO\n")
    write(tmp_path / "wav.scp", f"a {command.replace('FILE', 'conversation.wav')}\n")
    expected = conversation.mean(1) if channel is None else conversation[:, channel - 1]
    np.testing.assert_array_equal(heard(tmp_path)["a"], expected)


def test_a_rate_that_a_command_asks_for_is_kept_to(tmp_path, conversation):
    write(tmp_path / "text", "a GO\n")
    write(tmp_path / "wav.scp", "a sox conversation.wav -r 4000 -t wav - |\n")
    expected = features.resampled(features.resampled(conversation.mean(1), 8_000, 4_000), 4_000, 8_000)
    np.testing.assert_array_equal(heard(tmp_path)["a"], expected)


def test_other_commands_are_run_if_they_make_sound_and_never_by_a_shell(tmp_path, monkeypatch, conversation):
    write(tmp_path / "a b.wav.gz", gzip.compress((tmp_path / "conversation.wav").read_bytes()))
    write(tmp_path / "text", "a GO\n")
    write(tmp_path / "wav.scp", "a gunzip -c 'a b.wav.gz' | cat |\n")
    np.testing.assert_array_equal(heard(tmp_path)["a"], conversation.mean(1))
    for command, words in (
        ("touch made |", "touch made is a command that is not run here"),
        ("cat conversation.wav; touch made |", "is a command for a shell"),
        ("cat $(touch made) |", "is a command for a shell"),
        ("cat conversation.wav > made |", "is a command for a shell"),
        ("cat `touch made` conversation.wav |", "No such file"),
        ("ffmpeg -i conversation.wav -f wav - |", "needs ffmpeg, which is not on PATH"),
        ("cat 'conversation.wav |", "is damaged"),
        ("sox '|touch made' -t wav - speed 0.9 |", "is a command that is not run here"),
        ("wav-reverberate --impulse-response='touch made |' - - |", "is a command that is not run here"),
        ("wav-reverberate --additive-signals='sox a.wav -t wav - |,b.wav' - - |", "needs wav-reverberate"),
    ):
        write(tmp_path / "wav.scp", f"a {command}\n")
        monkeypatch.chdir(tmp_path)
        if "ffmpeg" in command:
            monkeypatch.setenv("PATH", "")
        with pytest.raises(DataError, match=re.escape(words)):
            heard(tmp_path)
        assert not (tmp_path / "made").exists()


def test_segments_are_cut_from_their_recordings(tmp_path, conversation):
    """Some are past the end: by less than half a second they are shorter, as in Kaldi."""
    write(tmp_path / "text", "a GO\nb GO\nc GO\nd GO\ne GO\n")
    write(tmp_path / "segments", "a sw-A 0.25 1.5\nb sw-B 1 2.25\nc sw-A 1.5 -1\nd sw-A 0 1 1\ne lost 0 1\n")
    write(tmp_path / "wav.scp", "sw-A sph2pipe -f wav -p -c 1 conversation.wav |\nsw-B conversation.wav\n")
    write(tmp_path / "reco2file_and_channel", "sw-A sw A\nsw-B sw B\n")
    found = {spoken.name: spoken for spoken in corpora.read(tmp_path)}
    assert found.pop("e").audio is None
    sounds = {name: features.read_audio(each.audio, 8_000, each.excerpt) for name, each in found.items()}
    first, second = conversation.T
    expected = {"a": first[2_000:12_000], "b": second[8_000:], "c": first[12_000:], "d": second[:8_000]}
    for name, sound in expected.items():
        np.testing.assert_array_equal(sounds[name], sound)
    assert [each.speaker for each in found.values()] == ["sw-A", "sw-B", "sw-A", "sw-A"]
    write(tmp_path / "utt2spk", "a ann\nb bob\nc ann\nd ann\ne ann\n")
    assert [spoken.speaker for spoken in corpora.read(tmp_path)] == ["ann", "bob", "ann", "ann", "ann"]
    write(tmp_path / "text", "a GO\n")
    write(tmp_path / "segments", "a sw-A 1 3\n")
    with pytest.raises(DataError, match=r"conversation.wav ends before its segment from 1 to 3 s"):
        heard(tmp_path)
    write(tmp_path / "segments", "a sw-A 1\n")
    with pytest.raises(DataError, match=r"segments: a sw-A 1: UTTERANCE RECORDING BEGIN END is expected"):
        heard(tmp_path)


@pytest.mark.parametrize("entry", ["wav.ark:{}", "wav-copy wav.ark:{} - |"])
def test_recordings_may_be_in_an_archive(tmp_path, conversation, entry):
    """Kaldi's extract_wav_segments_data_dir.sh writes such tables."""
    content = (tmp_path / "conversation.wav").read_bytes()
    soundfile.write(tmp_path / "other.wav", np.zeros(9), 8_000)
    write(tmp_path / "wav.ark", b"a " + content + b"b " + (tmp_path / "other.wav").read_bytes())
    write(tmp_path / "text", "a GO\nb GO\n")
    write(tmp_path / "wav.scp", f"a {entry.format(2)}\nb {entry.format(4 + len(content))}\n")
    found = heard(tmp_path)
    np.testing.assert_array_equal(found["a"], conversation.mean(1))
    np.testing.assert_array_equal(found["b"], np.zeros(9))


def test_what_systems_leave_is_no_speech(tmp_path):
    for name in ("a.wav", "._a.wav", ".a.wav"):
        write(tmp_path / "kaldi" / "audio" / name, b"")
    write(tmp_path / "kaldi" / "text", "a GO\n._a GO\n")
    assert [spoken.audio is None for spoken in corpora.read(tmp_path / "kaldi")] == [True, False]
    libri = tmp_path / "libri"
    write(libri / "1" / "2" / "1-2.trans.txt", "1-2-0000 GO\n")
    write(libri / "1" / "2" / "._1-2.trans.txt", b"\0\5\x16\7")
    write(libri / "__MACOSX" / "1-2.trans.txt", b"\0\5\x16\7")
    assert [spoken.name for spoken in corpora.read(libri)] == ["1-2-0000"]
    commands = tmp_path / "commands"
    for name in ("yes/a_nohash_0.wav", "yes/._a_nohash_0.wav", "validation_list.txt", "testing_list.txt"):
        write(commands / name, b"")
    assert [spoken.name for spoken in corpora.read(commands)] == ["yes/a_nohash_0.wav"]


def test_recordings_that_soundfile_does_not_read_are_named(tmp_path):
    write(tmp_path / "text", "a GO\nb GO\n")
    for name in ("a.m4a", "b.m4a", "b.WAV"):
        write(tmp_path / name, b"x" * 99)
    first, second = corpora.read(tmp_path)
    assert second.audio == tmp_path / "b.WAV"
    with pytest.raises(DataError, match=r"a.m4a is damaged or not an audio file"):
        features.read_audio(first.audio, 16_000)


# ---- layouts ----


def test_kaldi_style_folders(tmp_path):
    write_kaldi_style(tmp_path)
    (tmp_path / "audio" / "b1.ogg").unlink()
    found = {spoken.name: spoken for spoken in corpora.read(tmp_path)}
    assert list(found) == sorted(SENTENCES)
    assert found["a1"] == RecordedUtterance("a1", "a", ("go", "forward"), tmp_path / "audio" / "a1.ogg")
    assert found["b1"].audio is None


@pytest.mark.parametrize("entry", ["elsewhere/x 1.flac", "flac -c -d -s elsewhere/x 1.flac |"])
def test_wav_scp_leads_to_files(tmp_path, entry):
    (tmp_path / "text").write_text("u1 HELLO\n")
    (tmp_path / "wav.scp").write_text(f"u1 {entry}\n")
    assert corpora.read(tmp_path) == [RecordedUtterance("u1", "u1", ("hello",), tmp_path / "elsewhere" / "x 1.flac")]


def test_librispeech_as_torchaudio_keeps_it(tmp_path):
    chapter = tmp_path / "LibriSpeech" / "dev-clean" / "84" / "121123"
    chapter.mkdir(parents=True)
    (chapter / "84-121123.trans.txt").write_text("84-121123-0000 GO ON\n84-121123-0001 STOP\n")
    (chapter / "84-121123-0000.flac").touch()
    assert corpora.read(tmp_path) == [
        RecordedUtterance("84-121123-0000", "84", ("go", "on"), chapter / "84-121123-0000.flac"),
        RecordedUtterance("84-121123-0001", "84", ("stop",), None),
    ]


@pytest.mark.parametrize("inside", ["", "audio"])
def test_speech_commands_bring_their_own_division(tmp_path, inside):
    words = tmp_path / inside
    for name in ("yes/00f_nohash_0.wav", "yes/00f_nohash_1.wav", "no/aa1_nohash_0.wav", "_background_noise_/x.wav"):
        (words / name).parent.mkdir(parents=True, exist_ok=True)
        (words / name).touch()
    (tmp_path / "validation_list.txt").write_text("no/aa1_nohash_0.wav\n")
    (tmp_path / "testing_list.txt").write_text("yes/00f_nohash_1.wav\n")
    found = corpora.find(tmp_path, None, None)
    assert [(s.name, s.speaker, s.words) for s in found["train"]] == [("yes/00f_nohash_0.wav", "00f", ("yes",))]
    assert [(s.name, s.speaker, s.words) for s in found["heldout"]] == [("no/aa1_nohash_0.wav", "aa1", ("no",))]
    (words / "no/aa1_nohash_0.wav").unlink()  # a few of the words, none of which is in the list
    assert [s.name for s in corpora.find(tmp_path, None, None)["heldout"]] == ["yes/00f_nohash_1.wav"]


def test_whole_speakers_are_held_out(tmp_path):
    names = {f"s{k}-{j}": "GO" for k in range(200) for j in range(2)}
    (tmp_path / "text").write_text("".join(f"{name} GO\n" for name in names))
    (tmp_path / "utt2spk").write_text("".join(f"{name}\t{name.partition('-')[0]}\n" for name in names))
    parts = corpora.find(tmp_path, None, 0.1)
    speakers = {name: {spoken.speaker for spoken in part} for name, part in parts.items()}
    assert not speakers["train"] & speakers["heldout"]
    assert sum(map(len, parts.values())) == 400
    assert len(speakers["heldout"]) == 20


@pytest.mark.parametrize(
    ("files", "words"),
    [
        ({}, "has an unknown layout"),
        ({"text": "a GO\na GO\n"}, "text, line 2: there is a line for a already"),
        ({"text": "a GO\n", "segments": "a b 0\n"}, "segments: a b 0: UTTERANCE RECORDING BEGIN END is expected"),
        ({"text": "a GO\n", "wav.scp": "a rm x |\n"}, "wav.scp: rm x is a command that is not run here"),
        ({"text": b"a GO\nb CAF\xc9\n"}, "text is not UTF-8 text in line 2"),
        ({"text": "a GO\nb GO\n", "utt2spk": "a\ts\n"}, "utt2spk has no speaker for b"),
    ],
)
def test_a_folder_that_is_not_understood_is_one_line(tmp_path, files, words):
    for name, content in files.items():
        (tmp_path / name).write_bytes(content if isinstance(content, bytes) else content.encode())
    with pytest.raises(DataError, match=words):
        corpora.read(tmp_path)
