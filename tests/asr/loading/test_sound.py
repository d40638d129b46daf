"""Files of every format are read to their end, and a part is read without the rest of its file."""

import re
import sys
import tracemalloc
from pathlib import Path

import numpy as np
import pytest
import soundfile
from support.speech import RATE, encode, noise, write

from benchmarks.asr.loading import features
from benchmarks.asr.loading.commands import Excerpt
from benchmarks.asr.loading.sound import files, mp3
from horovod_dpsgd.errors import DataError

pytestmark = pytest.mark.usefixtures("cache")
CODECS = {".m4a": "aac", ".aac": "aac", ".webm": "libopus", ".wma": "wmav2"}
TAG = b"ID3\3\0\0\0\0\x10\0" + b"\xff\xfb\x90\0" * 512  # its content looks like frames


def sweep(seconds, rate=RATE):
    """A rising tone, in which no two places are alike."""
    time = np.arange(seconds * rate) / rate
    return (0.3 * np.sin(2 * np.pi * (200 + 20 * time) * time)).astype(np.float32)


def save(path, sound, rate=RATE, **options):
    if path.suffix in CODECS:
        return encode(path, sound, rate, CODECS[path.suffix], **options)
    soundfile.write(path, sound, rate)
    return path


def part(path, begin, end, rate=RATE):
    return features.read_audio(path, rate, Excerpt(begin=begin, end=end))


def bytes_read():
    return int(re.search(r"rchar: (\d+)", Path("/proc/thread-self/io").read_text())[1])


@pytest.mark.parametrize("rate", [8_000, 16_000, 44_100])
def test_an_ordinary_mp3_has_the_samples_of_soundfile(tmp_path, rate):
    path = save(tmp_path / "a.mp3", sweep(12, rate), rate)
    write(path, TAG + path.read_bytes() + b"TAG" + bytes(125))
    assert features.duration(path) == 12
    with soundfile.SoundFile(path) as file:
        whole = file.read(dtype="float32")
    for begin, end in ((0, 12), (1, 2), (8, 9), (11, 12)):
        np.testing.assert_array_equal(part(path, begin, end, rate), whole[begin * rate : end * rate])


@pytest.mark.parametrize(("rate", "channels"), [(48_000, 1), (44_100, 2), (24_000, 1), (8_000, 2)])
def test_parts_of_an_mp3_with_the_lowest_bit_rate_equal_the_whole(tmp_path, rate, channels, capfd):
    path = tmp_path / "a.mp3"
    sound = np.tile(sweep(16, rate)[:, None], channels)
    soundfile.write(path, sound, rate, compression_level=0.99, bitrate_mode="CONSTANT")
    whole = features.read_audio(path, rate)
    for second in range(1, 15):
        np.testing.assert_array_equal(part(path, second, second + 1, rate), whole[second * rate :][:rate])
    with path.open("rb") as file:
        (stream,) = mp3.streams(file)
        in_blocks = np.concatenate(list(mp3.decode(file, stream, 0, stream.samples, block=rate)))
    np.testing.assert_allclose(in_blocks.mean(1), whole, atol=1e-7)
    assert not capfd.readouterr().err


def test_parts_of_an_mp3_that_begin_after_a_pause_equal_the_whole(tmp_path):
    """The frames of a pause are so small that the next sound has its data more than a row earlier."""
    rate = 22_050
    path = tmp_path / "a.mp3"
    is_spoken = np.sin(2 * np.arange(12 * rate) / rate) > -0.3
    sound = is_spoken[:, None] * np.random.default_rng(0).normal(0, 0.1, (12 * rate, 2))
    soundfile.write(path, sound, rate, compression_level=0.7, bitrate_mode="VARIABLE")
    with path.open("rb") as file:
        (stream,) = mp3.streams(file)
        (whole,) = mp3.decode(file, stream, 0, stream.samples, block=stream.samples)
        for begin in stream.seek_table[:-1, 0].tolist():
            (beginning,) = mp3.decode(file, stream, begin, 4_000, block=4_000)
            np.testing.assert_array_equal(beginning, whole[begin : begin + 4_000])


@pytest.mark.parametrize(("magic", "rate", "size", "noise_type"), [("AMR", 8_000, 12, 8), ("AMR-WB", 16_000, 17, 9)])
def test_the_pauses_of_an_amr_recording_are_silence(tmp_path, magic, rate, size, noise_type):
    draw = np.random.default_rng(0)
    speech = b"".join(b"\x04" + draw.bytes(size) for _ in range(50))
    pause = 5 * (bytes([noise_type << 3 | 4, 0, 0, 0, 0, 0]) + 9 * b"\x7c")
    path = tmp_path / "call.amr"
    path.write_bytes(f"#!{magic}\n".encode() + 3 * (pause + speech) + pause)
    is_spoken = [False, True] * 3 + [False]
    assert features.read_audio(path, rate).reshape(7, rate).any(1).tolist() == is_spoken
    assert [part(path, second, second + 1, rate).any() for second in range(7)] == is_spoken


def test_stray_bytes_in_an_mp3_are_skipped_but_a_hole_is_named(tmp_path):
    path = save(tmp_path / "a.mp3", sweep(6))
    content = path.read_bytes()
    middle = content.index(content[:2], len(content) // 2)
    for stray in (b"TAG" + bytes(124) + b"\xff", b"\0\xff\0", bytes(1_023)):
        write(path, content[:middle] + stray + content[middle:])
        with soundfile.SoundFile(path) as file:
            expected = file.read(dtype="float32")
        assert features.duration(path) == 6
        np.testing.assert_array_equal(features.read_audio(path, RATE), expected)
    write(path, content[: middle // 2] + bytes(middle // 2) + content[middle:])
    with pytest.raises(DataError, match="is cut short"):
        features.duration(path)


@pytest.mark.parametrize("cut", [288, 400])  # after the Xing frame, and inside the next one
def test_an_mp3_without_a_length_is_read_to_its_end(tmp_path, cut):
    path = save(tmp_path / "a.mp3", np.concatenate([noise(1), sweep(9)]))
    write(path, path.read_bytes()[cut:])
    assert soundfile.info(path).duration < 8
    sound = features.read_audio(path, RATE)
    assert len(sound) / RATE == features.duration(path) == pytest.approx(10, abs=0.15)
    np.testing.assert_allclose(part(path, 8, 9)[RATE // 2 :], sound[17 * RATE // 2 : 9 * RATE], atol=1e-5)


@pytest.mark.parametrize("suffix", ["mp3", "wav", "flac", "ogg", "m4a", "webm"])
def test_joined_files_give_the_sound_of_each(tmp_path, suffix):
    first = save(tmp_path / f"a.{suffix}", sweep(1))
    second = save(tmp_path / f"b.{suffix}", sweep(2, 48_000), 48_000)
    paths = [first, first, second]
    between = TAG if suffix == "mp3" else b""
    joined = write(tmp_path / f"joined.{suffix}", between.join(path.read_bytes() for path in paths))
    expected = np.concatenate([features.read_audio(path, RATE) for path in paths])
    np.testing.assert_array_equal(features.read_audio(joined, RATE), expected)
    assert features.duration(joined) == pytest.approx(4, abs=0.05)
    assert len(part(joined, 0.5, 3)) / RATE == pytest.approx(2.5, abs=0.06)


@pytest.mark.parametrize(
    ("suffix", "options"),
    [("m4a", {}), ("m4a", {"movflags": "empty_moov"}), ("webm", {"live": "1"}), ("aac", {}), ("wma", {})],
)
def test_formats_of_phones_and_browsers_are_read_under_any_name(tmp_path, monkeypatch, suffix, options):
    monkeypatch.setattr(features, "BLOCK_SECONDS", 1)
    rate = 48_000
    path = save(tmp_path / f"a.{suffix}", sweep(4, rate), rate, **options).rename(tmp_path / "a.wav")
    sound = features.read_audio(path, rate)
    assert [len(sound) / rate, features.duration(path)] == pytest.approx([4, 4], abs=0.1)
    second = sweep(2, rate)[rate:]
    # Some formats do not store the encoder's delay
    assert min(np.std(sound[rate + delay :][:rate] - second) for delay in (0, 1024, -2048)) < 0.2 * np.std(second)
    for begin in (0.5, 2.5):
        np.testing.assert_allclose(part(path, begin, begin + 1, rate), sound[int(begin * rate) :][:rate], atol=1e-3)


def test_raw_aac_may_change_its_sample_rate(tmp_path):
    contents = [save(tmp_path / "a.aac", sweep(1, rate), rate).read_bytes() for rate in (16_000, 48_000)]
    path = write(tmp_path / "joined.aac", b"".join(contents))
    assert [features.duration(path), len(features.read_audio(path, RATE)) / RATE] == pytest.approx([2.1, 2.1], abs=0.1)


def test_a_muted_stretch_keeps_its_length(tmp_path):
    path = save(tmp_path / "a.webm", sweep(5), muted=(2, 3))
    for sound in (features.read_audio(path, RATE)[3 * RATE :], part(path, 3, 5)):
        assert not sound[: RATE - 100].any()
        assert np.std(sound[24_000:30_000] - sweep(5)[72_000:78_000]) < 0.02


@pytest.mark.parametrize("suffix", ["mp3", "m4a", "webm", "aac"])
def test_a_late_part_is_read_without_the_rest(tmp_path, monkeypatch, suffix):
    monkeypatch.setattr(files, "MIN_CACHED", 0)
    path = save(tmp_path / f"a.{suffix}", noise(60 if suffix == "mp3" else 25))
    begin = features.duration(path) - 1
    first = part(path, begin, begin + 0.5)
    before = bytes_read()
    np.testing.assert_array_equal(part(path, begin, begin + 0.5), first)
    assert bytes_read() - before < path.stat().st_size / 2


def test_parts_are_read_without_a_cache(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(files, "MIN_CACHED", 0)
    path = save(tmp_path / "a.mp3", sweep(2))
    monkeypatch.setenv("XDG_CACHE_HOME", str(path))
    assert len(part(path, 1, 2)) == RATE and "set XDG_CACHE_HOME" in caplog.text


def test_a_truncated_webm_is_named(tmp_path):
    path = save(tmp_path / "a.webm", sweep(3))
    write(path, path.read_bytes()[: path.stat().st_size // 2])
    with pytest.raises(DataError, match="is cut short"):
        features.duration(path)


@pytest.mark.parametrize(
    "playlist",
    [
        "ffconcat version 1.0\nfile other.aac\n",
        "#EXTM3U\n#EXT-X-TARGETDURATION:1\n#EXTINF:1,\nother.aac\n#EXT-X-ENDLIST",
    ],
)
def test_a_playlist_is_not_followed(tmp_path, monkeypatch, playlist):
    monkeypatch.chdir(tmp_path)
    save(tmp_path / "other.aac", sweep(1))
    with pytest.raises(DataError, match="not an audio file"):
        features.read_audio(write(tmp_path / "a.m4a", playlist), RATE)


def test_only_its_own_formats_need_pyav(tmp_path, monkeypatch):
    path = save(tmp_path / "a.m4a", sweep(1))
    monkeypatch.setitem(sys.modules, "av", None)
    assert len(features.read_audio(save(tmp_path / "a.mp3", sweep(1)), RATE)) == RATE
    with pytest.raises(DataError, match="needs PyAV: pip install av"):
        features.duration(path)


def test_an_unfinished_wav_of_over_4_gb_is_not_loaded(tmp_path):
    path = save(tmp_path / "a.wav", np.zeros(0))
    with path.open("r+b") as file:
        file.seek(150_000 * 2 * RATE, 2)  # the hole takes no space
        file.write(np.full(RATE, 2**14, "<i2").tobytes())
    tracemalloc.start()
    try:
        assert features.duration(path) == pytest.approx(150_001)
        assert part(path, 150_000, None).tolist() == [0.5] * RATE
        assert tracemalloc.get_traced_memory()[1] < 10 * 2**20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(("gain", "heard"), [(-1, 1), (-0.99, 1), (-0.9, 0.05), (0, 0.5), (0.5, 0.75)])
def test_channels_are_averaged_unless_they_cancel(tmp_path, capsys, gain, heard):
    path = save(tmp_path / "a.flac", np.stack([sweep(1), gain * sweep(1)], 1))
    np.testing.assert_allclose(next(features.read_blocks(path, RATE)), heard * sweep(1), atol=1e-4)
    warnings = capsys.readouterr().err
    assert warnings.count("a.flac cancel each other") == (gain < -0.9)
    assert warnings.count("a.flac nearly cancel each other") == (gain == -0.9)


def test_unused_channels_do_not_cancel(tmp_path, capsys):
    path = save(tmp_path / "a.wav", np.pad(sweep(1)[:, None], [(0, 0), (0, 15)]))
    np.testing.assert_allclose(features.read_audio(path, RATE), sweep(1) / 16, atol=1e-4)
    assert not capsys.readouterr().err


def test_bytes_that_only_look_like_another_file_are_not_taken_for_one(tmp_path):
    flac = save(tmp_path / "a.flac", sweep(1)).read_bytes()
    assert features.duration(write(tmp_path / "a.flac", flac + flac[:42])) == 1
    assert features.duration(write(tmp_path / "a.au", b"\xff\xf8" * 4_000)) == 1
