"""Look inside a tensor: the count of in-place writes to it, and the tensors that a subclass wraps."""

import math
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor

from horovod_dpsgd.pytorch import private

PURPOSE = "keep learners in step when one skips an update"


def is_wrapper(tensor: Tensor) -> bool:
    """Return whether it is a subclass with operators of its own, and often few: a quantized weight, for instance."""
    return type(tensor).__torch_dispatch__ is not Tensor.__torch_dispatch__


def is_writable(tensor: Tensor) -> bool:
    """Return whether each element has its own memory, unlike those of a sparse or an expanded tensor."""
    if tensor.layout != torch.strided:
        return False
    return all(size <= 1 or stride != 0 for size, stride in zip(tensor.shape, tensor.stride(), strict=True))


def unwrapped(named: Iterable[tuple[str, Tensor]]) -> Iterator[tuple[str, Tensor]]:
    """Yield named tensors, with the tensors inside each frozen wrapper in its place: "weight.scale", and so on."""
    for name, t in named:
        if is_wrapper(t) and not t.requires_grad:
            keys = t.__tensor_flatten__()[0] if hasattr(t, "__tensor_flatten__") else vars(t)
            parts = {key: part for key in keys if isinstance(part := getattr(t, key), Tensor)}
            # A single number counts as contiguous with any stride, but can then not be viewed as bytes
            yield from unwrapped((f"{name}.{key}", p.squeeze() if p.numel() == 1 else p) for key, p in parts.items())
        else:
            yield name, t


def taken_apart(wrapper: Any) -> tuple[Any, ...]:
    """Return the arguments of `put_together`. Raises TypeError unless the class supports it, as for torch.compile."""
    if not hasattr(wrapper, "__tensor_flatten__"):
        raise TypeError(f"a state with a {type(wrapper).__name__} cannot be handed over: it has no __tensor_flatten__")
    names, context = wrapper.__tensor_flatten__()
    inner = {name: getattr(wrapper, name) for name in names}
    return str(type(wrapper)), inner, context, wrapper.shape, wrapper.stride()


def put_together(kind: str, inner: dict[str, Tensor], context: Any, shape: list[int], strides: list[int]) -> Any:
    """Return a wrapper, such as an 8-bit moment of torchao. It imports nothing, so its class must be loaded."""
    classes: list[Any] = [Tensor]
    for known in classes:
        classes.extend(known.__subclasses__())
    by_name = {str(known): known for known in classes}
    return by_name[kind].__tensor_unflatten__(inner, context, torch.Size(shape), strides)


def difference(one: Tensor, other: Tensor) -> Tensor:
    """Return one - other, with 0 and not NaN where both are the same infinity: masks before a softmax hold -inf."""
    result = one - other
    return result.masked_fill_(one == other, 0) if not result.is_cpu or math.isnan(result.sum()) else result


def version(tensor: Tensor) -> int:
    return int(private(tensor, "_version", PURPOSE))


@contextmanager
def hidden_from_autograd(tensors: Iterable[Tensor]) -> Iterator[None]:
    """Let a backward pass that is still to come accept what the block writes to these tensors."""
    preserved = private(torch.autograd, "_unsafe_preserve_version_counter", PURPOSE)
    with ExitStack() as stack:
        for tensor in tensors:
            stack.enter_context(preserved(tensor))
        yield


def is_readable(t: Tensor) -> bool:
    """Return whether a tensor has ordinary values in memory, unlike a sparse one or an argument under `torch.vmap`."""
    is_dense = type(t) is Tensor and t.layout == torch.strided and not (t.is_nested or t.is_quantized or t.is_meta)
    return is_dense and t.numel() > 0 and not (t.is_conj() or torch._C._functorch.is_functorch_wrapped_tensor(t))
