"""The paper's language model: the GPT-2-like transformer of a tutorial on transfer learning.

The paper (Section 4.5) takes model and recipe from huggingface/naacl_transfer_learning_tutorial. That network differs
from GPT-2 and from the original transformer. The output of a sublayer is added to the normalized state, so no residual
path bypasses the LayerNorms:

    h <- LN(h);  h <- h + attention(h);  h <- LN(h);  h <- h + MLP(h)

No LayerNorm follows the last layer. (`benchmarks.nlp.models` initializes the gains of the LayerNorms.)
"""

import torch
from pydantic import Field
from torch import Tensor, nn
from torch.nn import functional as F

from benchmarks.common.options import Options
from horovod_dpsgd.errors import RecipeError

EPSILON = 1e-12  # of the LayerNorms


class Shape(Options):
    """The size of a model. The defaults are the paper's: 50,396,360 parameters with 28,996 tokens and 256 positions.

    Attributes:
        init_std: Standard deviation of the initial weights, except those of queries, keys and values.
    """

    width: int = Field(410, gt=0)
    hidden: int = Field(2100, gt=0)  # units of an MLP
    heads: int = Field(10, gt=0)
    layers: int = Field(16, gt=0)
    dropout: float = Field(0.1, ge=0, lt=1)
    init_std: float = Field(0.02, gt=0)


class Transformer(nn.Module):
    """Returns logits [B, T, vocabulary] of the next token for tokens [B, T], with T <= `positions`.

    The output layer shares its weights with the token embedding, and has no bias. Raises RecipeError if the width is
    not a multiple of the heads.
    """

    def __init__(self, vocabulary: int, positions: int, shape: Shape) -> None:
        super().__init__()
        if shape.width % shape.heads:
            raise RecipeError(f"model_options: width {shape.width} is not a multiple of {shape.heads} heads")
        self.shape = shape
        self.tokens = nn.Embedding(vocabulary, shape.width)
        self.positions = nn.Embedding(positions, shape.width)
        self.dropout = nn.Dropout(shape.dropout)
        layers = [Layer(shape) for _ in range(shape.layers)]
        self.layers = nn.ModuleList(layers)
        for module in self.modules():
            if isinstance(module, nn.Linear | nn.Embedding):
                nn.init.normal_(module.weight, std=shape.init_std)
            if isinstance(module, nn.Linear):
                nn.init.zeros_(module.bias)
        for layer in layers:  # queries, keys and values together, as in nn.MultiheadAttention
            nn.init.xavier_uniform_(layer.attention.inputs.weight)

    def forward(self, tokens: Tensor) -> Tensor:
        places = torch.arange(tokens.shape[1], device=tokens.device)
        h = self.dropout(self.tokens(tokens) + self.positions(places))
        for layer in self.layers:
            h = layer(h)
        return F.linear(h, self.tokens.weight)


class Layer(nn.Module):
    def __init__(self, shape: Shape) -> None:
        super().__init__()
        self.norm_1, self.norm_2 = (nn.LayerNorm(shape.width, eps=EPSILON) for _ in range(2))
        self.attention = CausalAttention(shape.width, shape.heads, shape.dropout)
        self.mlp = nn.Sequential(nn.Linear(shape.width, shape.hidden), nn.ReLU(), nn.Linear(shape.hidden, shape.width))
        self.dropout = nn.Dropout(shape.dropout)

    def forward(self, h: Tensor) -> Tensor:
        h = self.norm_1(h)
        h = h + self.dropout(self.attention(h))
        h = self.norm_2(h)
        return h + self.dropout(self.mlp(h))


class CausalAttention(nn.Module):
    """Computes the same as nn.MultiheadAttention with a causal mask, by PyTorch's fused kernel.

    The kernel does not store a T x T matrix. On CPUs there is no fused kernel with dropout.
    """

    def __init__(self, width: int, heads: int, dropout: float) -> None:
        super().__init__()
        self.heads = heads
        self.dropout = dropout
        self.inputs = nn.Linear(width, 3 * width)  # queries, keys and values
        self.output = nn.Linear(width, width)

    def forward(self, h: Tensor) -> Tensor:
        query, key, value = self.inputs(h).unflatten(-1, (3, self.heads, -1)).permute(2, 0, 3, 1, 4)  # [B, heads, T, -]
        dropout = self.dropout if self.training else 0.0
        mixed = F.scaled_dot_product_attention(query, key, value, dropout_p=dropout, is_causal=True)
        return self.output(mixed.transpose(1, 2).flatten(2))
