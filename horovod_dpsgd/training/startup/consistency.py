"""Checks that all ranks have the same recipe, code and package versions before they train together."""

import functools
import hashlib
import os
import sys
from collections.abc import Mapping
from pathlib import Path

import horovod_dpsgd
from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.startup.versions import disagreement, versions

LIBRARY = Path(horovod_dpsgd.__file__).parent
PROGRAMS = LIBRARY / "programs"  # where an installed package has benchmarks/


def check_consistency(learners: Learners, recipe: Recipe) -> None:
    """Raise MachineError, on all ranks, if one has another recipe, code or version than rank 0. Collective.

    Modules of the script are compared if both ranks have loaded them: the one that prepares data may load more.
    """
    problem = disagreement(learners.hosts, learners.gather(versions()))
    if problem:
        raise MachineError(problem)
    facts = {f"the recipe's {key}": repr(value) for key, value in recipe.model_dump(mode="json").items()}
    modules = code_digests()
    everyone = learners.gather((facts, modules))
    first, first_modules = everyone[0]
    for rank, (its, its_modules) in enumerate(everyone):
        its = first_modules | its | its_modules  # a module that it has not loaded counts as equal
        different = {name: value for name, value in (first | first_modules).items() if its.get(name) != value}
        if different:
            differences = "; ".join(f"{name} {value}, there {its.get(name)}" for name, value in different.items())
            raise MachineError(
                f"rank {rank} on {learners.hosts[rank]} differs from rank 0 on {learners.hosts[0]}, "
                f"which has {differences}: use the same code and recipe on all hosts"
            )


def code_digests() -> dict[str, str]:
    """Return a digest of the library and of each of the script's modules. A clone and its wheel have the same."""
    library = {"code of horovod_dpsgd": library_digest()}
    return library | {f"code of {name}": digest({name: path}) for name, path in sorted(own_modules().items())}


@functools.cache  # a process keeps the code that it has loaded
def library_digest() -> str:
    files = (path for path in LIBRARY.rglob("*.py") if not path.is_relative_to(PROGRAMS))
    return digest({str(path.relative_to(LIBRARY)): path for path in files})


def own_modules(modules: Mapping[str, object] = sys.modules) -> dict[str, Path]:
    """Return the files of all loaded modules that belong to no installed package: the script, its tasks and models."""
    installed = tuple(f"{folder}{os.sep}" for folder in (sys.prefix, sys.base_prefix, LIBRARY, *_package_folders()))
    files = {name: getattr(module, "__file__", None) for name, module in list(modules.items())}
    paths = {
        name: Path(file)
        for name, file in files.items()
        if file and (file.startswith(str(PROGRAMS)) or not file.startswith(installed))
    }
    return {name: path for name, path in paths.items() if path.is_file()}  # PyTorch's torch.ops has a fake __file__


def _package_folders() -> list[str]:
    """Return the folders on Python's path that hold installed packages. PYTHONPATH may name some anywhere.

    The script's own folder is left out: the script is the user's code, even if packages are installed beside it.
    """
    script = os.path.abspath(getattr(sys.modules["__main__"], "__file__", None) or "")
    others = [folder for folder in sys.path if not script.startswith(f"{folder}{os.sep}")]
    return [folder for folder in others if any(Path(folder).glob("*.dist-info"))]


def digest(files: Mapping[str, Path]) -> str:
    """Return a short hash of the files' names and contents."""
    checksum = hashlib.sha256()
    for name in sorted(files):
        content = files[name].read_bytes()
        checksum.update(f"{name}\0{len(content)}\0".encode())
        checksum.update(content)
    return checksum.hexdigest()[:12]
