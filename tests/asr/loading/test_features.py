"""Recordings are read at the rate asked for, and give features that agree with their definitions."""

from __future__ import annotations

import numpy as np
import pytest
import soundfile
from support.speech import RATE, noise, write

from benchmarks.asr.loading import features
from horovod_dpsgd.errors import DataError


def test_what_unpacks_a_compressed_sphere_file_is_named(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", "")
    path = write(tmp_path / "a.sph", b"NIST_1A\n   1024\nsample_coding -s26 pcm,embedded-shorten-v2.00\n" + bytes(999))
    with pytest.raises(DataError, match="needs sph2pipe, which is not on PATH"):
        features.read_audio(path, 8_000)


@pytest.mark.parametrize("rate", [16_000, 44_100])
def test_a_recording_without_samples_has_no_frames(tmp_path, rate):
    soundfile.write(tmp_path / "x.wav", np.zeros(0), rate)
    assert features.log_mel(features.read_audio(tmp_path / "x.wav", 16_000), 16_000).shape == (0, 40)


@pytest.mark.parametrize("subtype", ["PCM_16", "FLOAT"])
@pytest.mark.parametrize("length", [0, 36, 2**32 - 1])
def test_a_recording_whose_header_was_never_finished_is_read(tmp_path, subtype, length):
    path, sound = tmp_path / "x.wav", np.arange(-50, 50, dtype=np.float32) / 64
    soundfile.write(path, sound, 16_000, subtype)
    content = bytearray(path.read_bytes())
    at = content.index(b"data") + 4
    content[4:8], content[at : at + 4] = length.to_bytes(4, "little"), bytes(4)
    path.write_bytes(content)
    np.testing.assert_array_equal(features.read_audio(path, 16_000), sound)


def test_what_follows_a_recording_without_samples_is_no_sound(tmp_path):
    path = tmp_path / "x.wav"
    soundfile.write(path, np.zeros(0), 16_000)
    content = path.read_bytes() + b"LIST\x10\0\0\0INFOISFT\4\0\0\0sox\0"
    path.write_bytes(content[:4] + (len(content) - 8).to_bytes(4, "little") + content[8:])
    assert not len(features.read_audio(path, 16_000))


def test_damaged_samples_are_named_before_they_spoil_a_speakers_mean(tmp_path):
    soundfile.write(tmp_path / "x.wav", np.array([0, np.nan, 0.5]), 16_000, subtype="FLOAT")
    with pytest.raises(DataError, match=r"x.wav has samples that are not finite numbers"):
        features.read_audio(tmp_path / "x.wav", 16_000)


def test_a_header_of_impossible_values_is_damage(tmp_path):
    path = tmp_path / "x.wav"
    soundfile.write(path, np.zeros(100), 16_000)
    content = bytearray(path.read_bytes())
    content[24:28] = (2**31 - 1).to_bytes(4, "little")  # samples a second
    path.write_bytes(content)
    with pytest.raises(DataError, match=r"x.wav has 2,147,483,647 samples per second: its header is damaged"):
        features.read_audio(path, 16_000)


def test_the_loudest_band_of_a_tone_is_that_of_its_pitch():
    """The centres of 40 triangles from 20 Hz to 8 kHz are evenly spaced in mel, 1127 ln(1 + f/700)."""
    mel = [1127 * np.log(1 + f / 700) for f in (20, 1000, 8000)]
    band = round((mel[1] - mel[0]) / (mel[2] - mel[0]) * 41) - 1
    tone = 0.3 * np.sin(2 * np.pi * 1000 * np.arange(RATE) / RATE).astype(np.float32)
    found = features.log_mel(tone, RATE)
    assert found.shape == (98, 40)  # 1 + (16,000 - 400) // 160
    assert set(found.argmax(1)) == {band}


@pytest.mark.parametrize("rate", [16_000, 8_000])
def test_a_second_has_98_frames_at_either_rate(rate):
    assert features.log_mel(noise(1, rate=rate), rate).shape == (98, 40)


def test_sound_too_short_for_a_frame_has_none():
    assert features.log_mel(noise(0.02), RATE).shape == (0, 40)


def test_deltas_of_a_line_are_its_slope():
    line = np.arange(30.0)[:, None] * np.array([2.0, -1.0])
    found = features.with_deltas(line)
    assert found.shape == (30, 6)
    np.testing.assert_allclose(found[4:-4, 2:], np.tile([2, -1, 0, 0], (22, 1)), atol=1e-5)


def test_normalised_frames_have_mean_0_and_variance_1():
    frames = np.random.default_rng(0).normal([3, -50, 7], [2, 0.1, 0], (500, 3))
    found = features.normalized(frames, features.statistics(frames[:200]) + features.statistics(frames[200:]), 1e-6)
    np.testing.assert_allclose(found.mean(0), 0, atol=1e-4)
    np.testing.assert_allclose(found.std(0), [1, 1, 0], atol=1e-4)


@pytest.mark.parametrize("suffix", ["wav", "flac", "ogg"])
def test_audio_of_any_rate_and_format_is_read_at_the_rate_asked_for(tmp_path, suffix):
    tone = 0.3 * np.sin(2 * np.pi * 440 * np.arange(44_100) / 44_100)
    path = tmp_path / f"tone.{suffix}"
    soundfile.write(path, np.stack([tone, tone], 1), 44_100)
    sound = features.read_audio(path, RATE)
    assert sound.dtype == np.float32
    assert len(sound) == RATE
    expected = 0.3 * np.sin(2 * np.pi * 440 * np.arange(RATE) / RATE)
    np.testing.assert_allclose(sound[1000:-1000], expected[1000:-1000], atol=0.02)


@pytest.mark.parametrize(("kind", "subtype"), [(np.float32, "FLOAT"), (np.int32, "PCM_32")])
def test_wider_samples_may_have_the_range_of_16_bits(tmp_path, kind, subtype):
    tone = np.round(2**15 * np.sin(np.arange(RATE) / 10)).clip(max=2**15 - 1)
    soundfile.write(tmp_path / "tone.wav", tone.astype(kind), RATE, subtype)
    np.testing.assert_array_equal(features.read_audio(tmp_path / "tone.wav", RATE), (tone / 2**15).astype(np.float32))


def test_32_bit_recordings_are_read_as_they_are(tmp_path):
    for peak in (0.5, 2**-15):
        soundfile.write(tmp_path / "tone.wav", np.array([0, peak, -peak]), RATE, "PCM_32")
        assert features.read_audio(tmp_path / "tone.wav", RATE).tolist() == [0, peak, -peak]


def test_blocks_leave_no_trace_in_the_features(tmp_path, monkeypatch):
    soundfile.write(tmp_path / "a.wav", np.random.default_rng(0).normal(0, 0.1, (140_001, 2)), 44_100)
    whole = features.log_mel(features.read_audio(tmp_path / "a.wav", 16_000), 16_000)
    monkeypatch.setattr(features, "BLOCK_SECONDS", 1)
    in_blocks = features.log_mel(features.read_audio(tmp_path / "a.wav", 16_000), 16_000)
    np.testing.assert_allclose(in_blocks, whole, atol=1e-3)
