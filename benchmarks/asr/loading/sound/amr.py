"""Decode AMR with pauses. FFmpeg refuses the frames that stand for comfort noise or for lost data (RFC 4867)."""

from collections.abc import Iterator
from typing import Any

import numpy as np

# By the name of FFmpeg's decoder, the bytes in each type of frame that holds speech. The next type is comfort noise
SPEECH_SIZES = {
    "amrnb": (13, 14, 16, 18, 20, 21, 27, 32),
    "amrwb": (18, 24, 33, 37, 41, 47, 51, 59, 61),
}
NOISE_SIZE = 6
EMPTY_TYPES = (14, 15)
IS_INTACT = 4  # a bit of the first byte
FRAMES_PER_SECOND = 50


def decode(av: Any, decoder: Any, content: bytes) -> Iterator[Any]:
    """Yield the sound of each frame in a packet of one channel. A frame without speech gives silence."""
    speech_sizes = SPEECH_SIZES[decoder.name]
    noise_type = len(speech_sizes)
    sizes = dict(enumerate(speech_sizes)) | {noise_type: NOISE_SIZE} | dict.fromkeys(EMPTY_TYPES, 1)
    while content:
        kind = content[0] >> 3 & 15
        frame = content[: sizes.get(kind)]
        content = content[len(frame) :]
        if kind in sizes and (kind >= noise_type or not frame[0] & IS_INTACT):
            yield _silence(av, decoder.sample_rate)
        else:
            packet = av.Packet(len(frame))
            packet.update(frame)
            yield from decoder.decode(packet)


def _silence(av: Any, rate: int) -> Any:
    frame = av.AudioFrame.from_ndarray(np.zeros((1, rate // FRAMES_PER_SECOND), np.float32), "fltp", "mono")
    frame.sample_rate = rate
    return frame
