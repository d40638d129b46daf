"""A small Llama, written for the stacked weights [n, numel] of all learners at once.

It has RMSNorm, rotary positions, SwiGLU, and separate tables for its input and its output.
"""

import math

import torch
from torch import Tensor
from torch.nn import functional as F

HEADS = 2
LAYERS = 2
INITIAL_STD = 0.02
ROTARY_BASE = 10_000
TOKENS_AT_ONCE = 64  # so that their logits stay in a CPU's cache


class Llama:
    def __init__(self, vocabulary: int, width: int) -> None:
        attention = [(width,), (3 * width, width), (width, width)]  # a norm; query, key and value; the output
        mlp = [(width,), (4 * width, width), (width, 2 * width)]  # a norm; gate and up projection; down projection
        self._shapes = [(vocabulary, width), *(attention + mlp) * LAYERS, (width,), (vocabulary, width)]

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
        return F.cross_entropy(self.logits(weights, tokens[:, :, :-1]).flatten(0, 1), tokens[:, :, 1:].flatten())

    def logits(self, weights: Tensor, inputs: Tensor) -> Tensor:
        """Return the logits [n, sequences x length, vocabulary] of n learners' inputs [n, sequences, length]."""
        hidden, head = self._hidden_and_head(weights, inputs)
        return hidden @ head.mT

    def gradients(self, weights: Tensor, tokens: Tensor) -> Tensor:
        """Return the gradient [n, numel] of each learner's own loss. This is faster than differentiating `loss`."""
        weights = weights.detach().requires_grad_()
        hidden, head = self._hidden_and_head(weights, tokens[:, :, :-1])
        grad_outputs = _cross_entropy_gradients(hidden.detach(), head.detach(), tokens[:, :, 1:].flatten(1))
        return torch.autograd.grad((hidden, head), weights, grad_outputs)[0]

    def _hidden_and_head(self, weights: Tensor, inputs: Tensor) -> tuple[Tensor, Tensor]:
        """Return the last hidden states [n, tokens, width] and the output table [n, vocabulary, width]."""
        embedding, *layers, final_norm, head = self.split(weights)
        hidden = embedding.gather(1, inputs.flatten(1)[:, :, None].expand(-1, -1, embedding.shape[2]))
        for _ in range(LAYERS):
            attention_norm, qkv, output, mlp_norm, gate_and_up, down, *layers = layers
            hidden = hidden + _attention(_normed(hidden, attention_norm) @ qkv.mT, inputs.shape[2]) @ output.mT
            gate, up = (_normed(hidden, mlp_norm) @ gate_and_up.mT).chunk(2, 2)
            hidden = hidden + (F.silu(gate) * up) @ down.mT
        return _normed(hidden, final_norm), head


def _cross_entropy_gradients(hidden: Tensor, head: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
    """Return the gradients of each learner's mean cross entropy, without holding the logits of all tokens at once."""
    count = targets.shape[1]
    grad_hidden = torch.empty_like(hidden)
    grad_head = torch.empty_like(head)
    for learner, table in enumerate(head):
        transposed = table.T.contiguous()  # once, in the layout in which every block multiplies by it
        grad_transposed = torch.zeros_like(transposed)
        blocks = (tensor[learner].split(TOKENS_AT_ONCE) for tensor in (hidden, targets[:, :, None], grad_hidden))
        for states, classes, grad_states in zip(*blocks, strict=True):
            logits = states @ transposed
            # The gradient of the cross entropy is the softmax minus the one-hot target
            grad_logits = torch.softmax(logits, 1, out=logits).scatter_add_(1, classes, -torch.ones(classes.shape))
            torch.mm(grad_logits, table, out=grad_states)
            grad_transposed.addmm_(states.T, grad_logits, alpha=1 / count)
        grad_head[learner] = grad_transposed.T
    return grad_hidden / count, grad_head


def _normed(hidden: Tensor, gain: Tensor) -> Tensor:
    return F.rms_norm(hidden, hidden.shape[-1:], eps=1e-6) * gain[:, None]


def _attention(qkv: Tensor, length: int) -> Tensor:
    """Map the queries, keys and values [n, tokens, 3 width] to causal attention's result [n, tokens, width]."""
    width = qkv.shape[2] // 3
    pairs = width // HEADS // 2
    angles = torch.arange(length)[:, None] * ROTARY_BASE ** (-torch.arange(pairs) / pairs)
    rotation = torch.polar(torch.ones_like(angles), angles)
    queries, keys, values = qkv.view(-1, length, 3, HEADS, pairs, 2).permute(2, 0, 3, 1, 4, 5)
    queries, keys = (torch.view_as_real(torch.view_as_complex(t) * rotation).flatten(3) for t in (queries, keys))
    result = F.scaled_dot_product_attention(queries, keys, values.flatten(3), is_causal=True)
    return result.transpose(1, 2).reshape(len(qkv), -1, width)
