"""Sort the texts of a batch into groups of similar length, so that a model computes little padding.

Texts are never joined into one row: recurrent models, and those that take no positions, would mix them up.

Texts that the tokenizer pads on the left keep their padding.
"""

import numpy as np
import torch
from torch import Tensor

# What another pass through the model costs, in tokens. A GPU computes about that many while the host launches a pass.
PASS_COST = {"cpu": 64, "cuda": 1024}


def by_length(lengths: Tensor, parts: int, device: str) -> list[Tensor]:
    """Return the rows of each group, such that the groups' padded tokens and their passes cost least.

    The group with the most tokens comes first, since the later ones share the memory with its gradients.

    Args:
        lengths: The tokens of each text [B], on the host.
        parts: No group has more than 1 / `parts` of the texts, rounded up.
        device: "cpu" or "cuda", where the model runs.
    """
    longest_first, rows = lengths.sort(descending=True, stable=True)
    widths = longest_first.numpy()
    most = -(-len(rows) // parts)
    costs = np.zeros(len(rows) + 1, np.int64)  # at k: the least cost of the k longest texts
    last_starts = [0]  # at k: where the last of their groups starts
    for stop in range(1, len(rows) + 1):
        starts = np.arange(max(0, stop - most), stop)
        candidates = costs[starts] + widths[starts] * (stop - starts) + PASS_COST[device]
        costs[stop] = candidates.min()
        last_starts.append(int(starts[candidates.argmin()]))

    groups = []
    stop = len(rows)
    while stop:
        groups.append(rows[last_starts[stop] : stop])
        stop = last_starts[stop]
    return sorted(groups, key=lambda group: -len(group) * int(lengths[group[0]]))


def ends(mask: Tensor) -> Tensor:
    """Return the length of each row of a mask [B, T] up to its last true value, and at least 1."""
    places = torch.arange(1, mask.shape[1] + 1, device=mask.device)
    return (mask * places).amax(1).clamp(min=1)
