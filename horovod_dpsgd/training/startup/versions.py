"""The versions that all hosts of a fixed group must share. The training programs and the doctor compare them alike."""

import platform
import re
from collections.abc import Mapping, Sequence
from itertools import chain

from horovod_dpsgd import __version__
from horovod_dpsgd.job.connecting import connect_any
from horovod_dpsgd.terminal import installed

PACKAGES = ("torch", "torchvision", "numpy", "mpi4py", "horovod", "transformers", "tokenizers")
MISSING = "not installed"


def versions() -> dict[str, str]:
    """Return the versions of all that a result may depend on."""
    found = {name: installed.version(name) or MISSING for name in PACKAGES}
    library = connect_any().group.name
    return {"horovod_dpsgd": __version__, "python": platform.python_version(), **found, "mpi_library": library}


def disagreement(hosts: Sequence[str], everyone: Sequence[Mapping[str, str]]) -> str:
    """Return which of the ranks' `versions` differ, on which hosts, and the remedy. It is "" if none does."""
    phrases = []
    for name in dict.fromkeys(chain(*everyone)):
        host_with: dict[str, str] = {}
        for host, its in zip(hosts, everyone, strict=True):
            host_with.setdefault(its.get(name, MISSING), host)
        if len(host_with) > 1:
            phrases.append(f"{name} is " + ", ".join(f"{version} on {host}" for version, host in host_with.items()))
    if not phrases:
        return ""
    return f"{'; '.join(phrases)}: {_remedy({its['torch'] for its in everyone})}"


def _remedy(builds_of_torch: set[str]) -> str:
    remedy = "install the same versions on all hosts"
    releases = {build.partition("+")[0] for build in builds_of_torch}
    if len(builds_of_torch) == 1:
        return remedy
    if len(releases) == 1:
        return f"{remedy}. For one build of PyTorch, give `make env` the same TORCH_INDEX on each"
    oldest = min(releases - {MISSING}, key=_numbers)  # a newer driver also runs the build for an older one
    return f"{remedy}. For one version of PyTorch, run `make env TORCH_VERSION={oldest}` on each"


def _numbers(release: str) -> list[int]:
    return [int(digits) for digits in re.findall(r"\d+", release)]
