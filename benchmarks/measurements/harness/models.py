"""Models with a fixed synthetic batch: torchvision's with ImageNet's shapes, a small language model, and an MLP."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import cache, partial

import torch
from torch import Tensor, nn
from torch.nn import functional as F

VOCABULARY = 8192
CONTEXT = 128
WIDTH = 256
HEADS = 8
LAYERS = 6
LANGUAGE_MODEL = "gpt-small"
MLPS = {"mlp": 1024, "mlp-large": 3240}  # by width: two layers with 2.1 and 21 million weights
MNIST = "mnist"  # the MLP of the default recipe
CHOICES = "gpt-small, mlp, mlp-large, mnist, or one of torchvision's"


class LanguageModel(nn.Module):
    """A causal, decoder-only transformer of 7 million parameters, as GPT-2, made of torch's own layers."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens = nn.Embedding(VOCABULARY, WIDTH)
        self.positions = nn.Embedding(CONTEXT, WIDTH)
        layer = nn.TransformerEncoderLayer(
            WIDTH, HEADS, 4 * WIDTH, dropout=0.0, activation="gelu", batch_first=True, norm_first=True
        )
        self.layers = nn.TransformerEncoder(layer, LAYERS, norm=nn.LayerNorm(WIDTH), enable_nested_tensor=False)
        self.register_buffer("mask", nn.Transformer.generate_square_subsequent_mask(CONTEXT), persistent=False)
        nn.init.normal_(self.tokens.weight, std=0.02)

    def forward(self, tokens: Tensor) -> Tensor:
        """Return the logits [B, T, V] of the next tokens, for tokens [B, T]."""
        hidden = self.tokens(tokens) + self.positions.weight
        return self.layers(hidden, mask=self.mask, is_causal=True) @ self.tokens.weight.t()


class WeightsOnly(nn.Module):
    """The parameters of another model with almost no computation: a step is communication and update."""

    def __init__(self, like: nn.Module) -> None:
        super().__init__()
        self.weights = nn.ParameterList(p.detach().clone() for p in like.parameters())

    def forward(self, _inputs: Tensor) -> Tensor:
        return torch.stack([p.view(-1)[0] for p in self.weights]).sum()


@dataclass(frozen=True)
class Workload:
    """A model by its name, and one batch.

    Attributes:
        unit: The name of a sample, as in "img/sec".
    """

    name: str
    inputs: Tensor
    targets: Tensor
    unit: str

    @property
    def samples(self) -> int:
        return len(self.inputs)

    def make_model(self) -> nn.Module:
        torch.manual_seed(0)
        return maker(self.name)()

    def make_optimizer(self, weights: Iterable[Tensor]) -> torch.optim.Optimizer:
        """Return SGD, or AdamW for an MLP. Both are fused, as a slower update would make communication look cheap."""
        if self.name in MLPS:
            return torch.optim.AdamW(weights, 1e-6, fused=True)  # a tiny learning rate avoids denormal gradients
        return torch.optim.SGD(weights, 0.001, 0.9, fused=True)

    def loss(self, model: nn.Module) -> Tensor:
        outputs = model(self.inputs)
        if outputs.dim() == 0:
            return outputs
        return F.cross_entropy(outputs.flatten(0, -2), self.targets.flatten())


def make(name: str, batch_size: int, image_size: int, seed: int) -> Workload:
    """Return a workload: one of `CHOICES`, or "weights-only:" and one of these."""
    numbers = torch.Generator().manual_seed(seed)
    if name.removeprefix("weights-only:") == LANGUAGE_MODEL:
        tokens = torch.randint(0, VOCABULARY, (batch_size, CONTEXT + 1), generator=numbers)
        return Workload(name, tokens[:, :-1], tokens[:, 1:].contiguous(), "seq")
    if name == MNIST:
        pixels = torch.rand(batch_size, 784, generator=numbers)
        return Workload(name, pixels, torch.randint(0, 10, (batch_size,), generator=numbers), "img")
    shape = (MLPS[name],) if name in MLPS else (3, image_size, image_size)
    images = torch.randn(batch_size, *shape, generator=numbers)
    return Workload(name, images, torch.randint(0, 1000, (batch_size,), generator=numbers), "img")


def maker(name: str) -> Callable[[], nn.Module]:
    """Return a function that builds the model. Raises ValueError for an unknown name."""
    if name == LANGUAGE_MODEL:
        return LanguageModel
    width = MLPS.get(name)
    if width:
        return lambda: nn.Sequential(nn.Linear(width, width), nn.ReLU(), nn.Linear(width, width))
    if name == MNIST:
        return lambda: nn.Sequential(nn.Linear(784, 50), nn.ReLU(), nn.Linear(50, 50), nn.ReLU(), nn.Linear(50, 10))
    if name.startswith("weights-only:"):
        inner = maker(name.removeprefix("weights-only:"))
        return lambda: WeightsOnly(inner())
    from torchvision import models  # here, as importing it takes two seconds and most commands do not need it

    if name not in models.list_models(models):
        raise ValueError(f"unknown model {name!r}: {CHOICES}")
    return partial(models.get_model, name, weights=None)


@cache
def parameter_bytes(name: str) -> int:
    """Return the size of a model's trainable parameters, without allocating them."""
    with torch.device("meta"):
        return sum(p.numel() * p.element_size() for p in maker(name)().parameters())
