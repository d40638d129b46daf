"""Networks of plain convolutions and three linear layers, as VGG and AlexNet, and He's initialization."""

from collections.abc import Sequence
from typing import Literal

from torch import nn

from benchmarks.cv.models.layers import Probability, Shape, conv, conv_norm, dropping, halve, network, relu

Plan = Sequence[tuple[int, int, bool]]  # of each convolution: output channels, kernel size, whether pooling follows
HIDDEN = 256  # width of the linear layers


def plain(
    plan: Plan,
    shape: Shape,
    *,
    batch_norm: bool = False,
    dropout: Probability = 0.0,
    init: Literal["he", "torch"] = "he",
) -> nn.Module:
    """Return a network of plain convolutions and three linear layers.

    Args:
        batch_norm: Add BatchNorm, for comparison.
        dropout: The probability of dropout before the last two linear layers (0.5 in the papers).
        init: "he" (arXiv 1502.01852) or "torch" (PyTorch's default, with which activations shrink from layer to layer).
    """
    body = convolutions(plan, shape, batch_norm)
    hidden = shape.scaled(HIDDEN)
    side = -(-shape.image_size // 2 ** sum(pooled for _, _, pooled in plan))  # halved by each pooling, rounded up
    head = nn.Sequential(
        nn.Flatten(),
        *[nn.Linear(shape.scaled(plan[-1][0]) * side**2, hidden), relu(), *dropping(dropout)],
        *[nn.Linear(hidden, hidden), relu(), *dropping(dropout)],
        nn.Linear(hidden, shape.classes),
    )
    model = network(body=body, head=head)
    if init == "he":
        _he_initialize(model)
    return model


def convolutions(plan: Plan, shape: Shape, batch_norm: bool) -> nn.Sequential:
    """Return convolutions with bias, each followed by BatchNorm if `batch_norm`, and by ReLU."""
    layers: list[nn.Module] = []
    inputs = shape.channels
    for channels, kernel, pooled in plan:
        outputs = shape.scaled(channels)
        if batch_norm:
            layers.append(conv_norm(inputs, outputs, kernel, bias=True))
        else:
            layers.append(nn.Sequential(conv(inputs, outputs, kernel, bias=True), relu()))
        if pooled:
            layers.append(halve())
        inputs = outputs
    return nn.Sequential(*layers)


def _he_initialize(model: nn.Module) -> None:
    """Set weights to N(0, 2 / inputs) and biases to 0: He et al. 2015 (arXiv 1502.01852), equation 10.

    The last layer keeps its weights, because no ReLU follows it.
    """
    *layers, _last = [layer for layer in model.modules() if isinstance(layer, nn.Conv2d | nn.Linear)]
    for layer in layers:
        nn.init.kaiming_normal_(layer.weight, nonlinearity="relu")
        if layer.bias is not None:
            nn.init.zeros_(layer.bias)
