"""The preparation of audio: frames, states, skipped utterances, resumption. Most tests use a fast fake aligner."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import numpy as np
import pytest
import soundfile
from support.speech import RATE, SENTENCES, spoken, write, write_kaldi_style

from benchmarks.asr import prepare
from benchmarks.asr.loading import audio, features
from benchmarks.asr.loading.alignment import Alignment
from benchmarks.asr.loading.prepared import Prepared, SubSequences
from benchmarks.asr.loading.writing import UnusableUtterance


class FakeAligner:
    """Gives silence for ten frames at both ends, and between them a state for the number of words. Rejects XYZZY."""

    calls = 0

    def __init__(self, lexicon: Path | None = None) -> None:
        pass

    def align(self, sound: np.ndarray, words: tuple[str, ...]) -> Alignment:
        type(self).calls += 1
        if "xyzzy" in words:
            raise UnusableUtterance("a word not in the dictionary", "xyzzy")
        if "stop" in words:
            raise UnusableUtterance("the aligner found no path")
        states = np.full(1 + (len(sound) - 410) // 160, 100 * len(words), np.int32)
        silence = np.zeros(len(states), bool)
        silence[:10] = silence[-10:] = True
        states[silence] = 7
        return Alignment(states, silence)


@pytest.fixture
def fake_aligner(monkeypatch) -> type[FakeAligner]:
    monkeypatch.setattr(audio, "_aligner", FakeAligner)
    monkeypatch.setattr(audio, "PIECE", 2)
    FakeAligner.calls = 0
    return FakeAligner


def run(monkeypatch, *words: object) -> None:
    """Runs `prepare.py audio` in this process, without others."""
    monkeypatch.setattr(sys, "argv", ["prepare.py", "audio", "--processes", "1", *map(str, words)])
    prepare.main()


def all_frames(prepared: Prepared, part: str) -> tuple[np.ndarray, np.ndarray]:
    subs = SubSequences(getattr(prepared, part), 1)
    frames, states = subs.take(np.arange(len(subs)))
    return frames[:, 0], states[:, 0]


def prepare_with_fake_aligner(tmp_path: Path, monkeypatch, *words: object) -> Prepared:
    if not (tmp_path / "train").exists():
        write_kaldi_style(tmp_path / "train")
        write_kaldi_style(tmp_path / "test", {"c1": SENTENCES["c1"]})
    output = tmp_path / "prepared"
    run(monkeypatch, "--train", tmp_path / "train", "--heldout", tmp_path / "test", "--output", output, *words)
    return Prepared(output)


def test_states_that_occur_are_numbered_and_silence_is_known(tmp_path, monkeypatch, fake_aligner):
    prepared = prepare_with_fake_aligner(tmp_path, monkeypatch)
    assert np.load(tmp_path / "prepared" / "senones.npy").tolist() == [7, 100, 200, 300]
    assert (prepared.manifest.states, prepared.manifest.silence) == (4, [0])
    assert prepared.manifest.streams == {"logmel": 40, "logmel-delta": 40, "logmel-delta-delta": 40}
    assert set(all_frames(prepared, "heldout")[1]) == {0, 3}
    assert (tmp_path / "prepared" / "train" / "utterances.tsv").read_text() == "a1\ta\na2\ta\nb1\tb\nc1\tc\n"
    assert not (tmp_path / "prepared" / "pieces").exists()


def test_frames_are_the_speaker_s_normalised_features(tmp_path, monkeypatch, fake_aligner):
    prepared = prepare_with_fake_aligner(tmp_path, monkeypatch)
    frames, _ = all_frames(prepared, "train")
    sounds = [features.read_audio(tmp_path / "train" / "audio" / f"{name}.ogg", RATE) for name in ("a1", "a2")]
    measured = [features.with_deltas(features.log_mel(sound, RATE)) for sound in sounds]
    length = sum(1 + (len(sound) - 410) // 160 for sound in sounds)
    both = np.concatenate([each[: 1 + (len(sound) - 410) // 160] for each, sound in zip(measured, sounds, strict=True)])
    np.testing.assert_allclose(frames[:length], (both - both.mean(0)) / both.std(0), atol=1e-3)


def test_who_is_left_out_is_counted_and_named(tmp_path, monkeypatch, fake_aligner, capsys):
    write_kaldi_style(tmp_path / "train", SENTENCES)
    write_kaldi_style(tmp_path / "test", {"c1": SENTENCES["c1"]})
    (tmp_path / "train" / "audio" / "a1.ogg").write_bytes(b"not audio")
    (tmp_path / "train" / "audio" / "a2.ogg").unlink()
    prepared = prepare_with_fake_aligner(tmp_path, monkeypatch)
    rows = dict(line.split("\t") for line in (tmp_path / "prepared/train/skipped.tsv").read_text().splitlines())
    assert rows["a2"] == "no audio"
    assert rows["b2"] == "a word not in the dictionary: xyzzy"
    assert rows["b3"] == "the aligner found no path"
    assert rows["a1"].startswith("audio that cannot be read: ")
    assert sum(prepared.manifest.parts["train"].skipped.values()) == 4
    assert "left out, 4: 1 " in capsys.readouterr().out


@pytest.mark.parametrize(("keep", "silent"), [("0", 0), ("4", 8), ("-1", 20)])
def test_so_much_silence_is_kept_at_the_ends(tmp_path, monkeypatch, fake_aligner, keep, silent):
    prepared = prepare_with_fake_aligner(tmp_path, monkeypatch, "--keep-silence", keep)
    assert prepared.counts("heldout").sum() - prepared.counts("heldout")[-1] == silent


def test_an_interrupted_preparation_goes_on_where_it_was(tmp_path, monkeypatch, fake_aligner, capsys):
    whole = prepare_with_fake_aligner(tmp_path, monkeypatch)
    expected = all_frames(whole, "train")
    (tmp_path / "prepared").rename(tmp_path / "before")
    fake_aligner.calls = 0
    make_piece = audio.make_piece

    def fail_at_the_third(path, *arguments):
        if fake_aligner.calls >= 4:
            raise KeyboardInterrupt
        make_piece(path, *arguments)

    monkeypatch.setattr(audio, "make_piece", fail_at_the_third)
    with pytest.raises(KeyboardInterrupt):
        prepare_with_fake_aligner(tmp_path, monkeypatch)
    monkeypatch.setattr(audio, "make_piece", make_piece)
    assert fake_aligner.calls == 4
    total = len(SENTENCES) + 1
    assert f"computing features and alignments of {total} recordings\n" in capsys.readouterr().err
    again = prepare_with_fake_aligner(tmp_path, monkeypatch)
    assert f"of {total} recordings, 4 of which are done already\n" in capsys.readouterr().err
    assert fake_aligner.calls == len(SENTENCES) + 1
    for found, before in zip(all_frames(again, "train"), expected, strict=True):
        np.testing.assert_array_equal(found, before)
    assert again.manifest == whole.manifest


def test_a_missing_program_is_named_and_then_used_when_it_is_there(tmp_path, monkeypatch, fake_aligner, capsys):
    recordings = write_kaldi_style(tmp_path / "train", suffix="wav") / "audio"
    write_kaldi_style(tmp_path / "test", {"c1": "GO"}, "wav")
    for name in SENTENCES:
        write(recordings / f"{name}.wav", "damaged" if name == "a1" else "NIST_1A\npcm,embedded-shorten-v2.00\n")
    program = f"#!/bin/sh\n{shutil.which('cat')} {tmp_path}/test/audio/c1.wav\n"
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    with pytest.raises(SystemExit):
        prepare_with_fake_aligner(tmp_path, monkeypatch)
    line = capsys.readouterr().err.splitlines()[-1]
    assert "needs sph2pipe, which is not on PATH" in line and "train/skipped.tsv" in line
    write(tmp_path / "bin" / "sph2pipe", program).chmod(0o755)
    assert prepare_with_fake_aligner(tmp_path, monkeypatch).manifest.parts["train"].utterances == 3


def test_pieces_of_other_files_or_settings_are_not_gone_on_with(tmp_path, monkeypatch, fake_aligner, capsys):
    write_kaldi_style(tmp_path / "train")
    write_kaldi_style(tmp_path / "test", {"c1": SENTENCES["c1"]})
    monkeypatch.setattr(audio, "make_pieces", lambda *_: (_ for _ in ()).throw(KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        prepare_with_fake_aligner(tmp_path, monkeypatch)
    with pytest.raises(SystemExit):
        prepare_with_fake_aligner(tmp_path, monkeypatch, "--rate", 8000)
    assert "pieces was made with other files or settings" in capsys.readouterr().err


def test_audio_becomes_prepared_speech_by_several_processes(tmp_path, monkeypatch):
    """The whole preparation with the real aligner. Only the sound is synthetic."""
    sentences = {"a1": "E OH", "a2": "OH OH", "b1": "OH E FROTZ", "c1": "OH E"}
    for part, names in (("train", ("a1", "a2", "b1")), ("test", ("c1",))):
        write_kaldi_style(tmp_path / part, {name: sentences[name] for name in names}, "flac")
        for name in names:
            words = sentences[name].lower().replace(" frotz", "").split()
            soundfile.write(tmp_path / part / "audio" / f"{name}.flac", spoken(*words), RATE)
    monkeypatch.setattr(audio, "PIECE", 2)
    output = tmp_path / "prepared"
    run(
        monkeypatch, "--train", tmp_path / "train", "--heldout", tmp_path / "test", "--output", output, "--processes", 2
    )
    prepared = Prepared(output)
    assert (output / "train" / "utterances.tsv").read_text() == "a1\ta\na2\ta\n"
    assert (output / "train" / "skipped.tsv").read_text() == "b1\ta word not in the dictionary: frotz\n"
    assert len(prepared.manifest.silence) == 3
    _, states = all_frames(prepared, "heldout")
    silent = np.isin(states, prepared.manifest.silence)
    assert len(states) == pytest.approx(110 + 2 * 15, abs=10)  # the words, the pause between, and 15 frames either side
    assert 0.35 < silent.mean() < 0.55


def test_workers_start_with_pytorch_imported():
    with audio.worker_context().Pool(1) as pool:
        assert "torch" in pool.apply(eval, ["list(__import__('sys').modules)"])
