"""Look for mistakes with which a user's network would train to a wrong result, and raise no error.

The trial calls the user's function again and changes the weights, so it must run in a process of its own.
"""

from collections.abc import Callable, Iterator, Mapping
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor, nn

from benchmarks.common.network_loader import seeded
from benchmarks.common.network_outputs import logits_of

MAX_WEIGHTS = 500_000_000  # a copy of a larger network would take too much time and memory
# By how much of their norm two outputs may differ through rounding. On a GPU, float32 may be TF32
ROUNDING = {"cpu": 1e-4, "cuda": 2e-3, "half": 3e-2}
FILLING_STD = 0.02

VARIES = (
    "two calls of the network in evaluation mode differ, so its scores are noisy: "
    "draw random numbers only if self.training, as F.dropout(x, p, self.training) does"
)
MIXES = (
    "the network's output for one sample depends on other samples of the batch, even in evaluation mode: "
    "give recurrent and attention layers batch_first=True, and do not normalize along the first dimension"
)
UNSAVED = (
    "the network has random state that is not saved with its weights{names}, so they fit no network that is built "
    "under another seed: keep such tensors with register_buffer"
)
PROBABILITIES = (
    "the network returns probabilities instead of logits, and the loss applies softmax again: remove its final {layer}"
)
AUXILIARY_FIRST = (
    "only the first output of the network is trained, but in evaluation mode it uses weights of another: "
    "return the main logits first, or add them up"
)


def problems(build: Callable[[], nn.Module], inputs: Tensor, seed: int) -> Iterator[str]:
    """Yield a line for each mistake in a network.

    Args:
        build: Returns a new network, whose outputs are as its author wrote them.
        inputs: Three different samples.
    """
    with seeded(seed + 1):
        copy = build()
    _fill_zeros(copy)
    copy.train().eval()  # some networks empty their caches in train()
    weights = deepcopy(copy.state_dict())
    rounding = tolerance(copy, inputs)
    batch = inputs[:2]
    logits = _logits(copy, batch)
    is_repeatable = not differ(logits, _logits(copy, batch), rounding)
    if not is_repeatable or differ(logits, _logits(copy, batch, seed=1), rounding):
        yield VARIES
    if is_repeatable and _mixes_samples(copy, inputs, logits, rounding):
        yield MIXES
    unsaved = _unsaved_tensors(copy)
    yield from _problems_of_outputs(copy, batch, rounding)

    with seeded(seed + 2):
        other = build()
    if not is_repeatable or _addresses(other) & _addresses(copy):  # building it may have changed the shared layers
        return
    other.load_state_dict(weights)
    other.train().eval()
    if differ(logits, _logits(other, batch), rounding):
        others = _unsaved_tensors(other)
        names = [name for name, tensor in unsaved.items() if name in others and not tensor.equal(others[name])]
        yield UNSAVED.format(names=f" ({', '.join(names[:3])})" if names else "")


def tolerance(model: nn.Module, inputs: Tensor) -> float:
    """Return the relative difference between two outputs that rounding explains."""
    is_half = any(weight.dtype.itemsize < 4 for weight in model.parameters())
    return ROUNDING["half" if is_half else inputs.device.type]


def differ(one: Tensor, other: Tensor, rounding: float) -> bool:
    """Return whether two outputs differ by more than rounding. Logits that a mask has made infinite do not count."""
    if one.dtype.itemsize < 4:  # the network uses autocast
        rounding = ROUNDING["half"]
    one = one.float().nan_to_num(0, 0, 0)
    other = other.float().nan_to_num(0, 0, 0)
    return bool((one - other).norm() > rounding * one.norm())


def _fill_zeros(model: nn.Module) -> None:
    """Give random weights to layers that start at zero, which would hide all layers before them."""
    with seeded(0), torch.no_grad():
        for weight in model.parameters():
            if weight.dim() > 1 and weight.is_floating_point() and not weight.any():
                weight.normal_(std=FILLING_STD)


def _addresses(model: nn.Module) -> set[int]:
    tensors = [*model.parameters(), *model.buffers()]
    return {tensor.data_ptr() for tensor in tensors if tensor.layout is torch.strided and tensor.numel()}


@torch.no_grad()
def _logits(model: nn.Module, batch: Tensor, seed: int = 0) -> Tensor:
    with seeded(seed):
        logits: Tensor = logits_of(model(batch.clone()))
    return logits.clone()


def _mixes_samples(model: nn.Module, inputs: Tensor, logits: Tensor, rounding: float) -> bool:
    """Replace each of the first two samples in turn. The batch keeps its shape, so that the same kernels run."""
    first = _logits(model, inputs[[0, 2]])[0]
    second = _logits(model, inputs[[2, 1]])[1]
    return differ(logits[0], first, rounding) or differ(logits[1], second, rounding)


def _unsaved_tensors(model: nn.Module) -> dict[str, Tensor]:
    tensors = dict(model.named_buffers())
    for prefix, layer in model.named_modules():
        attributes = {name: value for name, value in vars(layer).items() if isinstance(value, Tensor)}
        tensors |= {f"{prefix}.{name}".removeprefix("."): value for name, value in attributes.items()}
    saved = model.state_dict().keys()
    return {name: tensor.detach().cpu() for name, tensor in tensors.items() if name not in saved}


@torch.enable_grad()
def _problems_of_outputs(model: nn.Module, batch: Tensor, rounding: float) -> list[str]:
    with seeded(0):
        evaluated = logits_of(model.eval()(batch.clone()))
        output = model.train()(batch.clone())
    trained = logits_of(output)
    found = []
    layer = _squashing_layer(trained, rounding) or _squashing_layer(evaluated, rounding)
    if layer:
        found.append(PROBABILITIES.format(layer=layer))
    untrained = _weights_behind(evaluated) - _weights_behind(trained)
    heads = [each for each in _elements(output) if isinstance(each, Tensor) and each.shape == trained.shape]
    if any(untrained & _weights_behind(head) for head in heads):
        found.append(AUXILIARY_FIRST)
    return found


def _squashing_layer(output: Tensor, rounding: float) -> str | None:
    """Return which function has made probabilities of the output, if any. With one class that changes nothing."""
    if output.shape[-1] == 1:
        return None
    if type(output.grad_fn).__name__.startswith("Sigmoid"):  # its values alone could be small logits
        return "Sigmoid"
    if output.dtype.itemsize < 4:
        rounding = ROUNDING["half"]
    values = output.detach().float()
    sums = [values.sum(dim) for dim in range(values.dim()) if values.shape[dim] > 1]
    is_normalized = any(((each - 1).abs() < rounding).all() for each in sums)
    return "Softmax" if is_normalized and (values >= 0).all() else None


def _elements(output: Any) -> list[Any]:
    if isinstance(output, Mapping):
        return list(output.values())
    return list(output) if isinstance(output, tuple | list) else []


def _weights_behind(output: Tensor) -> set[int]:
    """Return the ids of the weights that would get a gradient from this output."""
    seen = set()
    pending: list[Any] = [output.grad_fn]
    while pending:
        node = pending.pop()
        if node is not None and node not in seen:
            seen.add(node)
            pending += [earlier for earlier, _ in node.next_functions]
    return {id(node.variable) for node in seen if hasattr(node, "variable")}
