"""Hybrid decoding: scaled likelihoods from the acoustic model, and Viterbi search through a loop of phones."""

from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch
from torch import Tensor, nn

from benchmarks.asr.loading.prepared import Prepared
from benchmarks.asr.phones import PHONE_STATES, POSITIONS, phone_states_of_senones

# Tuned on held-out training speakers of speechocean762 (results/speech-recognition)
PRIOR_WEIGHT = 0.3
BIGRAM_WEIGHT = 3.0
PHONE_BONUS = 5.0  # added to the score for each phone, to balance deletions and insertions

MAX_FRAMES = 3_000  # in one forward pass, which bounds the memory for a long recording
UNSEEN = -1e4  # the log-likelihood of a state without training frames; Kaldi's decoders need a finite one


def log_posteriors(model: nn.Module, frames: np.ndarray) -> Iterator[Tensor]:
    """Yield log p(state | frame) on the CPU, [T, K], for consecutive pieces of an utterance's frames."""
    device = next(model.parameters()).device
    for piece in torch.tensor(frames, dtype=torch.float32).split(MAX_FRAMES):
        with _without_onednn():
            logits = model(piece[None].to(device))[0]
        yield logits.log_softmax(1).cpu()


@contextmanager
def _without_onednn() -> Iterator[None]:
    """On a CPU, oneDNN keeps a kernel for each length that it sees: gigabytes over a large test set."""
    was_enabled = torch.backends.mkldnn.enabled
    torch.backends.mkldnn.enabled = False  # type: ignore[assignment]
    try:
        yield
    finally:
        torch.backends.mkldnn.enabled = was_enabled


def log_likelihoods(log_posteriors: Tensor, counts: np.ndarray, prior_weight: float = 1.0) -> np.ndarray:
    """Return log p(state | frame) - log p(state), [T, K].

    By Bayes' rule that is log p(frame | state), up to a term that is the same for all states.

    Args:
        counts: The training frames of each state, [K].
    """
    counts = np.pad(counts, (0, log_posteriors.shape[1] - len(counts)))  # a model may have more states than its data
    log_priors = np.log(counts.clip(1) / counts.sum(), dtype=np.float32)
    return np.where(counts > 0, log_posteriors.numpy() - prior_weight * log_priors, UNSEEN)


def count_transitions(prepared: Prepared) -> np.ndarray:
    """Count how often one phone state follows another in the aligned training transcripts, int64 [from, to]."""
    counts = np.zeros((PHONE_STATES, PHONE_STATES), np.int64)
    phone_states = phone_states_of_senones()[prepared.senones()]
    for states in prepared.train.utterances(prepared.train.states):
        path = phone_states[states]
        np.add.at(counts, (path[:-1], path[1:]), 1)
    return counts


def phone_loop(transition_counts: np.ndarray) -> np.ndarray:
    """Return the log-scores [from, to] of an HMM in which any phone may follow any other.

    A state repeats, or leads to the next one of its phone. A phone's last state leads to the first states by the bigram
    of phones. One is added to all counts, so that what never occurred in training remains possible.
    """
    states = np.arange(PHONE_STATES)
    inner = states[states % POSITIONS < POSITIONS - 1]
    first = slice(0, None, POSITIONS)
    last = slice(POSITIONS - 1, None, POSITIONS)
    stay = (transition_counts.diagonal() + 1) / (transition_counts.sum(1) + 2)
    pairs = transition_counts[last, first] + 1
    bigram = pairs / pairs.sum(1, keepdims=True)

    scores = np.full(transition_counts.shape, -np.inf)
    scores[states, states] = np.log(stay)
    scores[inner, inner + 1] = np.log(1 - stay[inner])
    scores[last, first] = np.log(1 - stay[last, None]) + BIGRAM_WEIGHT * np.log(bigram) + PHONE_BONUS
    return scores


def viterbi(emissions: np.ndarray, transitions: np.ndarray) -> np.ndarray:
    """Return the path [T] with the highest sum of emissions [T, K] and transitions [from, to].

    It may begin and end in any state, because a recording may be cut within a phone.
    """
    incoming = np.ascontiguousarray(transitions.T)
    states = np.arange(len(transitions))
    predecessors = np.zeros(emissions.shape, np.int16)
    best = emissions[0]
    for time in range(1, len(emissions)):
        candidates = incoming + best
        predecessors[time] = candidates.argmax(1)
        best = candidates[states, predecessors[time]] + emissions[time]
    path = np.full(len(emissions), best.argmax())
    for time in range(len(emissions) - 1, 0, -1):
        path[time - 1] = predecessors[time, path[time]]
    return path
