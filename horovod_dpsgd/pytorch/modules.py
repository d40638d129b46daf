"""List a model's modules and parameters in each step. `Module.modules` also builds names, and takes far longer."""

from torch import Tensor, nn


def modules_in(model: nn.Module) -> list[nn.Module]:
    """Return the modules of `model.modules()`, in its order."""
    found: dict[int, nn.Module] = {}
    waiting: list[nn.Module | None] = [model]
    while waiting:
        module = waiting.pop()
        if module is not None and id(module) not in found:
            found[id(module)] = module
            waiting.extend(reversed(module._modules.values()))
    return list(found.values())


def parameters_in(model: nn.Module) -> list[Tensor]:
    """Return the parameters of `model.parameters()`, in its order."""
    found = {id(p): p for module in modules_in(model) for p in module._parameters.values() if p is not None}
    return list(found.values())
