"""Speech for tests: prepared, with random frames and states, and as recordings with transcripts."""

from __future__ import annotations

import unicodedata
from pathlib import Path

import numpy as np
import soundfile
import torch
from torchaudio.functional import lfilter

from benchmarks.asr.loading.writing import PreparedWriter, Utterance

Arrays = tuple[np.ndarray, np.ndarray]


def write_prepared(
    folder: Path,
    lengths: tuple[int, ...] = (64, 30),
    dimension: int = 4,
    states: int = 5,
    silence: list[int] | None = None,
    shard_bytes: int | None = None,
) -> dict[str, Arrays]:
    """Writes both parts with utterances of these lengths; returns each part's frames [T, D] and states [T]."""
    numbers = np.random.default_rng(0)
    writer = PreparedWriter(folder, {"first": dimension - 1, "second": 1})
    made = {}
    for name, part in (("train", writer.train), ("heldout", writer.heldout)):
        if shard_bytes:
            part.frames_per_shard = shard_bytes // (4 * dimension)
        utterances = [
            (numbers.standard_normal((length, dimension), np.float32), numbers.integers(0, states, length))
            for length in lengths
        ]
        for number, (frames, its_states) in enumerate(utterances):
            part.add(Utterance(f"u{number}", f"s{number % 2}", frames, its_states, name.encode()))
        made[name] = tuple(np.concatenate(column) for column in zip(*utterances, strict=True))
    writer.finish("made-up speech", {}, silence, states)
    return made


NFC, NFD = (unicodedata.normalize(form, "jürgen") for form in ("NFC", "NFD"))


def write(path: Path, content: str | bytes) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return path


RATE = 16_000
SENTENCES = {
    "a1": "GO FORWARD", "a2": "TEN METERS", "b1": "GO", "b2": "XYZZY GO", "b3": "STOP", "c1": "FORWARD GO GO",
}  # fmt: skip
SPEAKERS = {name: name[0] for name in SENTENCES}


def noise(seconds: float, seed: int = 0, rate: int = RATE) -> np.ndarray:
    return 0.1 * np.random.default_rng(seed).standard_normal(round(seconds * rate)).astype(np.float32)


def write_kaldi_style(
    folder: Path, sentences: dict[str, str] = SENTENCES, suffix: str = "ogg", rate: int = RATE
) -> Path:
    (folder / "audio").mkdir(parents=True)
    (folder / "text").write_text("".join(f"{name} {words}\n" for name, words in sentences.items()))
    (folder / "utt2spk").write_text("".join(f"{name} {SPEAKERS[name]}\n" for name in sentences))
    for seed, name in enumerate(sentences):
        soundfile.write(folder / "audio" / f"{name}.{suffix}", noise(0.5 + 0.1 * seed, seed, rate), rate)
    return folder


FORMANTS = {"e": (270, 2290, 3010, 3600), "a": (640, 1190, 2390, 3500), "oh": (500, 860, 2400, 3400)}  # in Hz, by vowel


def vowel(word: str, seconds: float) -> np.ndarray:
    """A word of one vowel: 120 pulses a second, through a resonance for each formant, faded in and out."""
    time = torch.arange(round(seconds * RATE)) / RATE
    sound = torch.diff(torch.floor(120 * time), prepend=torch.zeros(1))
    # Softens the pulses, as the glottis does
    sound = lfilter(sound, torch.tensor([1, -0.95]), torch.tensor([1.0, 0]), clamp=False)
    sound -= sound.mean()
    for formant, width in zip(FORMANTS[word], (60, 90, 150, 200), strict=True):
        r = np.exp(-np.pi * width / RATE)
        poles = torch.tensor([1, -2 * r * np.cos(2 * np.pi * formant / RATE), r * r], dtype=torch.float32)
        sound = lfilter(sound, poles, torch.tensor([float(poles.sum()), 0, 0]), clamp=False)
    fade = torch.minimum(time, seconds - time).div(0.03).clamp(max=1)
    return (0.3 * fade * sound / sound.abs().max()).numpy()


def spoken(*words: str) -> np.ndarray:
    """Vowels of 0.4 s, with 0.3 s of faint noise before, between and after."""
    pause = np.zeros(round(0.3 * RATE), np.float32)
    sound = np.concatenate([pause, *(part for word in words for part in (vowel(word, 0.4), pause))])
    return sound + 0.01 * noise(len(sound) / RATE)


def encode(path, sound, rate=RATE, codec="aac", muted=(), **options):
    """Write mono sound with FFmpeg's encoders, without the packets of the `muted` seconds."""
    import av

    frame = av.AudioFrame.from_ndarray(sound[None].astype(np.float32), "fltp", "mono")
    frame.rate = rate
    frame.pts = 0
    with av.open(str(path), "w", options=options) as container:
        track = container.add_stream(codec, rate, layout="mono")
        track.cctx.bit_rate = 64_000
        packets = track.encode(frame) + track.encode()
        container.mux([packet for packet in packets if packet.pts // rate not in muted])
    return path
