"""Compute baselines for the held-out loss, by guessing tied states by their frequencies in training."""

import numpy as np


def levels(train: np.ndarray, heldout: np.ndarray, silence: list[int] | None) -> dict[str, float]:
    """Return the losses of the baselines, in nats a frame.

    train, heldout: how many frames are in each state, [states]; silence: the states that are silence (None: unknown).
    One is added to each count in `train` (Laplace smoothing), so that no state has the frequency 0.

    unigram_loss: guess by the states' frequencies in training.
    unigram_loss_silence_told: the same, if it is known of each frame whether it is silence.
    unigram_loss_of_speech: the latter on frames of speech alone (NaN if there are none).

    The last two need `silence`.
    """
    frequent = train + 1.0

    def loss(group: np.ndarray) -> float:
        """Return the summed loss of the held-out frames in a group of states, if it is known that they are in it."""
        return -float(heldout[group] @ np.log(frequent[group] / frequent[group].sum()))

    frames = int(heldout.sum())
    losses = {"unigram_loss": loss(np.ones(len(train), bool)) / frames}
    if silence is None:
        return losses
    speech = ~np.isin(np.arange(len(train)), silence)
    spoken = int(heldout[speech].sum())
    return losses | {
        "unigram_loss_silence_told": (loss(speech) + loss(~speech)) / frames,
        "unigram_loss_of_speech": loss(speech) / spoken if spoken else float("nan"),
    }
