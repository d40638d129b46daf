"""Detect that Whisper's decoder is stuck in a loop, in which it writes the same phrase again and again."""

import torch
from torch import Tensor

# People repeat themselves too, so a loop must reach both of these limits
MIN_REPEATS = 2  # after the first occurrence of the phrase
MIN_TOKENS = 32  # in all repeats together


def repeated_tokens(tokens: list[int]) -> int:
    """Return how many tokens at the end only repeat the phrase before them, or 0 if they are too few for a loop."""
    backwards = tokens[::-1]
    for period in range(1, len(tokens) // (MIN_REPEATS + 1) + 1):
        count = 0
        while count + period < len(tokens) and backwards[count] == backwards[count + period]:
            count += 1
        if count >= max(MIN_TOKENS, MIN_REPEATS * period):
            return count
    return 0


def are_looping(sequences: Tensor, scores: Tensor | None, *, timestamps: range) -> Tensor:
    """Return which sequences [windows, tokens] end in a loop. This is a stopping criterion for `generate`.

    Args:
        timestamps: These tokens are skipped, because they differ from one repeat to the next.
    """
    looping = []
    for sequence in sequences.tolist():
        tokens = [token for token in sequence if token not in timestamps]
        looping.append(repeated_tokens(tokens) > 0)
    return torch.tensor(looping, device=sequences.device)
