"""Describe an exported acoustic model: which features it expects, and what its outputs are."""

from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.asr.decoding import count_transitions
from benchmarks.asr.loading.prepared import SENONES, Prepared
from benchmarks.asr.model import AcousticModel
from benchmarks.asr.targets import COUNTS, PHONE_NAMES, Targets
from benchmarks.common import network_source
from benchmarks.common.own_network import OwnNetwork

TRANSITIONS = "transition_counts.npy"  # between phone states: the bigram of phones, and their durations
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


def save_files(prepared: Prepared | None, targets: Targets | None, folder: Path, own: OwnNetwork | None) -> None:
    """Write the network's source and, unless the data are synthetic, their description."""
    if own:
        own.save_sources(folder)
    else:
        network_source.write(AcousticModel.__module__, folder)
    if prepared and targets:
        targets.save(folder)
        if prepared.manifest.is_from_audio and find_spec("pocketsphinx"):  # a host that only trains may lack it
            np.save(folder / TRANSITIONS, count_transitions(prepared))


def loading_code(dimensions: dict[str, Any], unroll: int, targets: Targets | None, own: OwnNetwork | None) -> str:
    """Implement `Task.loading_code`.

    Args:
        dimensions: The arguments of `AcousticModel`.
    """
    built_in = [
        network_source.import_code(AcousticModel.__module__, "AcousticModel"),
        f"model = {network_source.call_code('AcousticModel', **dimensions)}",
        "model.load_state_dict(state_dict)",
    ]
    lines = [
        own.loading_code() if own else "\n".join(built_in),
        "model.eval()",
        f"# model(frames [batch, time, {dimensions['input']}]) gives logits [batch, time, {dimensions['states']}].",
        f"# It was trained and evaluated on sequences of {unroll} frames.",
    ]
    return "\n".join(lines + (_inputs_and_outputs(targets) if targets else []))


def _inputs_and_outputs(targets: Targets) -> list[str]:
    streams = targets.manifest.streams
    made_by = targets.manifest.made_by
    lines = [
        f"# A frame joins these features: {', '.join(f'{name} ({size})' for name, size in streams.items())}.",
        f"# {COUNTS} has the number of training frames of each output, for the priors of a hybrid decoder.",
    ]
    if targets.manifest.is_from_audio:
        if targets.are_phone_states:
            lines.append(f"# Output k is state k % 3 of the phone in line k // 3 of {PHONE_NAMES}, counted from 0.")
        else:
            lines.append(f"# Output k is the senone {SENONES}[k] of PocketSphinx's English model.")
        lines.append(AUDIO_FEATURES.format(rate=made_by["rate"], mels=streams["logmel"]))
    elif "alignments" in made_by:
        options = [f"--stream {stream}" for stream in targets.manifest.kaldi_streams]
        options += [f"--ivectors {made_by['ivectors']}"] if made_by["ivectors"] else []
        lines.append(f"# They were made by: prepare asr kaldi {' '.join(options)}")
        lines.append(f"# Output k is the pdf-id k of the alignments {made_by['alignments']}.")
    return lines
