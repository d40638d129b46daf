"""What an exported acoustic model needs besides its weights: which features it expects, and what its outputs are."""

import shutil
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks import network_source
from benchmarks.asr.model import AcousticModel
from benchmarks.asr.prepared import MANIFEST, SENONES, Prepared

COUNTS = "state_counts.npy"
# What features.py and audio.py do
AUDIO_FEATURES = '''import torch
from torchaudio.compliance.kaldi import fbank
from torchaudio.functional import compute_deltas
def features(recordings):
    """Frames for each of one speaker's recordings, which are tensors [samples] in [-1, 1] at {rate} Hz."""
    all_frames = []
    for sound in recordings:
        mels = fbank(sound[None] * 2**15, num_mel_bins={mels}, sample_frequency={rate}).T
        deltas = compute_deltas(mels)
        all_frames.append(torch.cat([mels, deltas, compute_deltas(deltas)]).T)
    variance, mean = torch.var_mean(torch.cat(all_frames), dim=0, correction=0)
    return [(frames - mean) / variance.clamp(min=1e-6).sqrt() for frames in all_frames]'''


def save_files(prepared: Prepared | None, folder: Path) -> None:
    """Write the network's source and, unless the data are synthetic, their description."""
    network_source.write(AcousticModel.__module__, folder)
    if prepared:
        np.save(folder / COUNTS, prepared.counts("train"))
        for name in (MANIFEST, SENONES):
            if (prepared.folder / name).exists():
                shutil.copyfile(prepared.folder / name, folder / name)


def loading_code(dimensions: dict[str, Any], unroll: int, prepared: Prepared | None) -> str:
    """Implement `Task.loading_code`. dimensions: the arguments of `AcousticModel`."""
    lines = [
        network_source.import_code(AcousticModel.__module__, "AcousticModel"),
        f"model = {network_source.call_code('AcousticModel', **dimensions)}",
        "model.load_state_dict(state_dict)",
        "model.eval()",
        f"# model(frames [batch, time, {dimensions['input']}]) gives logits [batch, time, {dimensions['states']}].",
        f"# It was trained and evaluated on sequences of {unroll} frames.",
    ]
    return "\n".join(lines + (_inputs_and_outputs(prepared) if prepared else []))


def _inputs_and_outputs(prepared: Prepared) -> list[str]:
    streams, made_by = prepared.manifest.streams, prepared.manifest.made_by
    lines = [
        f"# A frame joins these features: {', '.join(f'{name} ({size})' for name, size in streams.items())}.",
        f"# {COUNTS} has the number of training frames of each output, for the priors of a hybrid decoder.",
    ]
    if "rate" in made_by:
        lines.append(f"# Output k is the senone {SENONES}[k] of PocketSphinx's English model.")
        lines.append(AUDIO_FEATURES.format(rate=made_by["rate"], mels=streams["logmel"]))
    elif "alignments" in made_by:
        options = [f"--stream {stream}" for stream in made_by["streams"] or ["feats:feats.scp"]]
        options += [f"--ivectors {made_by['ivectors']}"] if made_by["ivectors"] else []
        lines.append(f"# They were made by: prepare asr kaldi {' '.join(options)}")
        lines.append(f"# Output k is the pdf-id k of the alignments {made_by['alignments']}.")
    return lines
