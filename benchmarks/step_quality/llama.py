"""A small Llama, written for the stacked weights [n, numel] of all learners at once.

It has RMSNorm, rotary positions, SwiGLU, and separate tables for its input and its output.
"""

import math

import torch
from torch import Tensor
from torch.nn import functional as F

WIDTH, HEADS, HIDDEN, LAYERS = 64, 2, 128, 2
INITIAL_STD, ROTARY_BASE = 0.02, 10_000
# A norm and the query, key and value; the attention's output; a norm, the gate and the up projection; the way down
LAYER = [(WIDTH,), (3 * WIDTH, WIDTH), (WIDTH, WIDTH), (WIDTH,), (2 * HIDDEN, WIDTH), (WIDTH, HIDDEN)]


class Llama:
    def __init__(self, vocabulary: int) -> None:
        self._shapes = [(vocabulary, WIDTH), *LAYER * LAYERS, (WIDTH,), (vocabulary, WIDTH)]

    def initial(self, seed: int) -> Tensor:
        """Return random weights [numel]."""
        generator = torch.Generator().manual_seed(seed)
        matrices = (INITIAL_STD * torch.randn(math.prod(shape), generator=generator) for shape in self._shapes)
        return torch.cat([m if len(s) == 2 else torch.ones(s) for m, s in zip(matrices, self._shapes, strict=True)])

    def split(self, weights: Tensor) -> list[Tensor]:
        """Return the parameters [..., *shape] in flat weights [..., numel], as views."""
        parts = weights.split(list(map(math.prod, self._shapes)), -1)
        return [part.unflatten(-1, shape) for part, shape in zip(parts, self._shapes, strict=True)]

    def loss(self, weights: Tensor, tokens: Tensor) -> Tensor:
        """Return the mean loss of n learners on their tokens [n, sequences, length + 1]."""
        inputs, targets = tokens[:, :, :-1], tokens[:, :, 1:]
        embedding, *layers, final_norm, head = self.split(weights)
        hidden = embedding.gather(1, inputs.flatten(1)[:, :, None].expand(-1, -1, WIDTH))  # [n, tokens, WIDTH]
        for first in range(0, len(layers), len(LAYER)):
            attention_norm, qkv, output, mlp_norm, gate_and_up, down = layers[first : first + len(LAYER)]
            hidden = hidden + _attention(_normed(hidden, attention_norm) @ qkv.mT, inputs.shape[2]) @ output.mT
            gate, up = (_normed(hidden, mlp_norm) @ gate_and_up.mT).chunk(2, 2)
            hidden = hidden + (F.silu(gate) * up) @ down.mT
        return F.cross_entropy((_normed(hidden, final_norm) @ head.mT).flatten(0, 1), targets.flatten())


def _normed(hidden: Tensor, gain: Tensor) -> Tensor:
    return F.rms_norm(hidden, (WIDTH,), eps=1e-6) * gain[:, None]


def _attention(qkv: Tensor, length: int) -> Tensor:
    """Map the queries, keys and values [n, tokens, 3 WIDTH] to causal attention's result [n, tokens, WIDTH]."""
    pairs = WIDTH // HEADS // 2
    angles = torch.arange(length)[:, None] * ROTARY_BASE ** (-torch.arange(pairs) / pairs)
    rotation = torch.polar(torch.ones_like(angles), angles)
    queries, keys, values = qkv.view(-1, length, 3, HEADS, pairs, 2).permute(2, 0, 3, 1, 4, 5)
    queries, keys = (torch.view_as_real(torch.view_as_complex(t) * rotation).flatten(3) for t in (queries, keys))
    result = F.scaled_dot_product_attention(queries, keys, values.flatten(3), is_causal=True)
    return result.transpose(1, 2).reshape(len(qkv), -1, WIDTH)
