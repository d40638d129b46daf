"""Option groups inside a recipe (`data_options`, `model_options`): a pydantic model for each, with one-line errors."""

import inspect
from collections.abc import Callable
from typing import Annotated, Any

from pydantic import BaseModel, BeforeValidator, ConfigDict, ValidationError, create_model

from horovod_dpsgd.errors import RecipeError

# The type of an option that selects a column by its name, or by its number from 1
Column = Annotated[str, BeforeValidator(lambda value: str(value) if type(value) is int else value)]


class Options(BaseModel):
    """Base class. It rejects unknown keys, NaN and infinity, and strings in place of numbers."""

    model_config = ConfigDict(extra="forbid", strict=True, allow_inf_nan=False, frozen=True, protected_namespaces=())


def parse[Kind: Options](kind: type[Kind], key: str, options: dict[str, Any]) -> Kind:
    """Return the `options` under the recipe key `key`. Raises RecipeError that names every invalid option."""
    try:
        return kind.model_validate(options)
    except ValidationError as error:
        raise RecipeError("; ".join(_line(key, kind, problem) for problem in error.errors())) from error


def of_function(function: Callable[..., object]) -> type[Options]:
    """Return the options that are a function's keyword-only arguments, with their annotations and defaults."""
    arguments = inspect.signature(function, eval_str=True).parameters.values()
    fields: dict[str, Any] = {p.name: (p.annotation, p.default) for p in arguments if p.kind is p.KEYWORD_ONLY}
    return create_model("Options", __base__=Options, **fields)


def _line(key: str, kind: type[Options], problem: Any) -> str:
    place = ".".join(map(str, (key, *problem["loc"])))
    if problem["type"] == "extra_forbidden":
        return f"{place}: unknown; known are {', '.join(kind.model_fields) or 'none'}"
    message = problem["msg"].removeprefix("Value error, ")
    entry = problem["input"]
    if problem["type"] == "string_type" and isinstance(entry, int | float):
        message += f": put quotes around it, as in --set '{place}=\"{entry}\"'"
    elif isinstance(entry, str | int | float):
        message += f" (given: {entry!r})"
    return f"{place}: {message}"
