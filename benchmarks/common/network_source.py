"""Put the source of this project's own networks into an export, so that it loads where the project is not installed."""

import importlib
import inspect
import re
from pathlib import Path

from torch import nn

from horovod_dpsgd.system.files import write_whole
from horovod_dpsgd.training.storage.earlier_code import PACKAGE

OWN_IMPORT = re.compile(r"^from ((?:benchmarks|horovod_dpsgd)[\w.]*\.(\w+)) import", re.MULTILINE)
FORGET_OTHER_COPIES = f"""import sys
for loaded in [name for name in sys.modules if name.startswith("{PACKAGE}.")]:
    if not str(sys.modules[loaded].__file__).startswith(f"{{folder}}/"):  # of another export
        del sys.modules[loaded]
"""


def write(module: str, folder: Path) -> None:
    """Copy a module, and those of this project from which it imports names, to the package `folder`/`PACKAGE`."""
    source = inspect.getsource(importlib.import_module(module))
    (folder / PACKAGE).mkdir(parents=True, exist_ok=True)
    write_whole(folder / PACKAGE / f"{module.rpartition('.')[2]}.py", OWN_IMPORT.sub(r"from .\2 import", source))
    for imported, _ in OWN_IMPORT.findall(source):
        write(imported, folder)


def import_code(module: str, *names: str) -> str:
    """Return the lines of `Task.loading_code` that import these names from the copy of a module."""
    copy = f"{PACKAGE}.{module.rpartition('.')[2]}"
    return f"{FORGET_OTHER_COPIES}sys.path.insert(0, folder)\nfrom {copy} import {', '.join(names)}"


def loading_lines(model: nn.Module, weights: str = "state_dict") -> str:
    """Return the lines of `Task.loading_code` that load `weights`, an expression, into `model`."""
    classes = {each for module in model.modules() for each in type(module).__mro__}
    if not any("_version" in vars(each) and not each.__module__.startswith("torch.") for each in classes):
        return f"model.load_state_dict({weights})"
    return (
        f"import collections\nweights = collections.OrderedDict({weights})\n"
        "weights._metadata = model.state_dict()._metadata  # this network reads its version there\n"
        "model.load_state_dict(weights)"
    )


def call_code(function: str, /, *arguments: object, **keywords: object) -> str:
    """Return the code of a call with these values."""
    return f"{function}({', '.join([*map(repr, arguments), *(f'{key}={value!r}' for key, value in keywords.items())])})"
