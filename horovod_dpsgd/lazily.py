"""Import a package's names when they are first used, so that `--help` and launchers need no PyTorch."""

from collections.abc import Callable, Mapping
from importlib import import_module


def importer(package: str, modules: Mapping[str, str]) -> Callable[[str], object]:
    """Return the package's `__getattr__` (PEP 562).

    Args:
        modules: The module below the package that has each name. A name that maps to itself stands for that module.
    """

    def __getattr__(name: str) -> object:  # noqa: N807
        if name not in modules:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        module = import_module(f"{package}.{modules[name]}")
        return module if modules[name] == name else getattr(module, name)

    return __getattr__
