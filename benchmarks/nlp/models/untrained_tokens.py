"""Find the tokens that a pretrained language model has never been trained on, such as a base model's chat markers.

Pretraining pushes the rows of all unused tokens to the same place, and resizing a vocabulary puts new rows near their
mean or zero. No adapter before a frozen output layer can make such a token the most likely one.
"""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

# Distances, relative to the mean distance of a row from the mean row. In SmolLM2-135M, the nearest neighbor of
# <|im_end|> is at 0.02 in the base model and at 0.2 in the chat model. That of an ordinary token is at about 0.9.
NEAR_ANOTHER = 0.1
NEAR_CENTER = 0.3
ROWS_AT_ONCE = 4096  # that are converted to float32


@torch.no_grad()
def among(model: Any, candidates: Sequence[int]) -> list[int]:
    """Return the candidates whose row in the input or the output embeddings looks untrained."""
    if not candidates:
        return []
    matrices = {model.get_input_embeddings().weight, model.get_output_embeddings().weight}  # one, if they are tied
    tokens = torch.tensor(candidates)
    is_untrained = torch.stack([_is_untrained(matrix, tokens) for matrix in matrices]).any(0)
    return tokens[is_untrained].tolist()


def _is_untrained(matrix: Tensor, tokens: Tensor) -> Tensor:
    rows = matrix[tokens].float()
    chunks = matrix.split(ROWS_AT_ONCE)
    mean = torch.stack([chunk.float().sum(0) for chunk in chunks]).sum(0) / len(matrix)
    spread = torch.cat([(chunk.float() - mean).norm(dim=1) for chunk in chunks]).mean()
    distances = torch.cat([torch.cdist(rows, chunk.float()) for chunk in chunks], dim=1)
    to_another = distances.kthvalue(2).values  # the nearest row is the token's own
    to_center = torch.minimum(rows.norm(dim=1), (rows - mean).norm(dim=1))
    return (to_another < NEAR_ANOTHER * spread) | (to_center < NEAR_CENTER * spread)
