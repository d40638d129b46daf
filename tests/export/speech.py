"""The rows of test_export.py for acoustic models."""

import numpy as np
import pytest
import soundfile
from support.speech import RATE, spoken, write

from benchmarks.asr import prepare
from export.row import Row

UNROLL = 5


def prepared(folder, source, *options):
    words = [source, f"--train={folder}/train", f"--heldout={folder}/heldout", f"--output={folder}/prepared", *options]
    args = prepare.parser().parse_args(words)
    args.work(args)
    model = {"model": "bilstm", "model_options": {"layers": 1, "cells": 8, "bottleneck": 4}}
    data = {"task": "speech", "data_dir": args.output, "data_options": {"unroll": UNROLL}}
    return model | data | {"optimizer": "adam", "lr": 0.05, "batch_size": 4, "max_steps": 10}


def from_kaldi(folder):
    """One matrix of statistics serves all speakers, and the alignments lie outside of the data folders."""
    kaldiio, numbers = pytest.importorskip("kaldiio"), np.random.default_rng(0)
    kaldiio.save_mat(str(folder / "global.cmvn"), np.array([[10.0, 20, 30, 10], [0, 0, 0, 0]]))
    for part in ("train", "heldout"):
        frames = {f"{part}-{number}": numbers.standard_normal((15, 3), np.float32) for number in range(2)}
        write(folder / part / "utt2spk", "".join(f"{name} {name}\n" for name in frames))
        kaldiio.save_ark(f"{folder}/{part}/feats.ark", frames, scp=f"{folder}/{part}/feats.scp")
        kaldiio.save_ark(f"{folder}/pdf.{part}.ark", {name: x.argmax(1).astype(np.int32) for name, x in frames.items()})
    return prepared(folder, "kaldi", "--stream=mfcc:feats.scp:cmvn=../global.cmvn", f"--alignments={folder}/pdf.*.ark")


def kaldi_loss(folder, variables, unroll):
    import kaldiio
    import torch

    assert "--stream mfcc:feats.scp:cmvn=../global.cmvn" in (folder / "exported/usage.py").read_text()
    frames, states = (
        torch.cat([torch.tensor(array) for _, array in kaldiio.load_ark(str(folder / name))])
        for name in ("heldout/feats.ark", "pdf.heldout.ark")
    )
    logits = variables["model"]((frames - torch.tensor([1, 2, 3])).view(-1, unroll, 3))
    return torch.nn.functional.cross_entropy(logits.flatten(0, 1), states.long())


def from_audio(folder):
    pytest.importorskip("pocketsphinx")
    for part, words in (("train", ("e", "oh", "e")), ("heldout", ("oh", "e"))):
        write(folder / part / "text", f"{part} {' '.join(words)}\n")
        soundfile.write(folder / part / f"{part}.wav", spoken(*words), RATE)
    return prepared(folder, "audio", "--keep-silence=-1", "--processes=1")


def audio_loss(folder, variables, unroll):
    """The features come from the recording, and the states from its alignment."""
    import numpy as np
    import soundfile
    import torch

    sound, _ = soundfile.read(folder / "heldout/heldout.wav", dtype="float32")
    (frames,) = variables["features"]([torch.from_numpy(sound)])
    states = torch.from_numpy(np.fromfile(folder / "prepared/heldout/states-0000.bin", "<i4")).long()
    used = len(states) // unroll * unroll
    logits = variables["model"](frames[:used].view(-1, unroll, frames.shape[1]))
    return torch.nn.functional.cross_entropy(logits.flatten(0, 1), states[:used])


ROWS = [
    Row("Kaldi's files", "asr", from_kaldi, kaldi_loss, ("exported", "model.pt"), {"unroll": UNROLL}),
    Row("recordings", "asr", from_audio, audio_loss, options={"unroll": UNROLL}, slow=True),
]
