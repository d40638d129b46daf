"""Choose the arguments with which a user's function builds its network.

If a size overrides a parameter's default, the run says so. A function with `**kwargs` receives all sizes, or fewer if
that call fails.
"""

import inspect
from typing import Any

OUTPUTS_ALIAS = "num_classes"  # as torchvision and timm call the size of the output
MAX_IMAGE_CHANNELS = 4


def candidates(
    signature: inspect.Signature, sizes: dict[str, int], outputs: str, options: dict[str, Any], prefers_default: bool
) -> list[dict[str, Any]]:
    """Return the sets of keyword arguments to try, in their order. Raises TypeError if the function takes none.

    A function with `**kwargs` gets all sizes. But many pass them on to a class that knows only `num_classes`, as those
    of torchvision do. So the later sets have that name, and fewer of the sizes that the signature does not name.

    Args:
        outputs: Which of the `sizes` is that of the output.
        prefers_default: Whether to try the default of `num_classes` first, as the weights to load have had it.
    """
    parameters = signature.parameters
    takes_all = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values())
    named = {name: size for name, size in sizes.items() if name in parameters}
    without_alias = sizes if takes_all else dict(named)
    alias = {} if outputs in parameters else {OUTPUTS_ALIAS: sizes[outputs]}
    if OUTPUTS_ALIAS in parameters:
        named |= alias
    unambiguous = {name: size for name, size in sizes.items() if name not in (outputs, "channels")}
    found = [sizes | named, unambiguous | named | alias, named | alias] if takes_all else [named]
    signature.bind(**found[0] | options)
    if prefers_default and without_alias != found[0]:
        found.insert(0, without_alias)
    return [arguments | options for arguments in found]


def overridden_defaults(signature: inspect.Signature, sizes: dict[str, int]) -> dict[str, Any]:
    """Return the defaults of the parameters that get another value from `sizes`."""
    defaults = {name: parameter.default for name, parameter in signature.parameters.items() if name in sizes}
    return {
        name: default
        for name, default in defaults.items()
        if default is not None and default is not inspect.Parameter.empty and default != sizes[name]
    }


def may_be_width(defaults: dict[str, Any]) -> bool:
    """Return whether the default of `channels` cannot be that of an image."""
    return "channels" in defaults and defaults["channels"] not in range(MAX_IMAGE_CHANNELS + 1)
