"""Import a package's names when they are first used, so that `--help` and launchers need no PyTorch."""

from collections.abc import Callable, Mapping


def importer(package: str, modules: Mapping[str, str]) -> Callable[[str], object]:
    """Return the package's `__getattr__` (PEP 562).

    Args:
        modules: The module below the package that has each name.
    """

    def __getattr__(name: str) -> object:  # noqa: N807
        if name not in modules:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        # As `from module import name` does, this also imports a submodule of that name
        module = __import__(f"{package}.{modules[name]}", fromlist=[name])
        return getattr(module, name)

    return __getattr__
