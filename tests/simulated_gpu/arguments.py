"""The arguments of operators. PyTorch's pytrees and schemas are too slow to consult for every simulated kernel."""

from functools import cache
from typing import NamedTuple

from torch import Tensor


class Parameter(NamedTuple):
    name: str
    is_written: bool


@cache
def parameters(operator) -> list[Parameter]:
    schema = operator._schema.arguments
    return [Parameter(each.name, bool(each.alias_info and each.alias_info.is_write)) for each in schema]


def tensors(value) -> list[Tensor]:
    """Returns the tensors of an argument or a result, which may be a sequence."""
    if isinstance(value, (list, tuple)):
        return [tensor for each in value for tensor in tensors(each)]
    return [value] if isinstance(value, Tensor) else []


def mapped(function, value):
    """Applies a function to an argument or a result, or to each of its items."""
    if isinstance(value, (list, tuple)):
        return type(value)([mapped(function, each) for each in value])
    return function(value)


def tensor_arguments(operator, args: tuple, kwargs: dict) -> list[tuple[Parameter, Tensor]]:
    return [
        (parameter, tensor)
        for index, parameter in enumerate(parameters(operator))
        for tensor in tensors(args[index] if index < len(args) else kwargs.get(parameter.name))
    ]
