"""Find the samplers from which a script is reading, to refuse an elastic job whose learners would read the same data.

A script gives this library no loader unless it uses `epochs()`, and PyTorch keeps no list of them, so all objects are
searched. Patching `DataLoader` would affect every loader of the process, and miss those that are already running.
"""

from typing import Any

from torch.utils.data import dataloader

from horovod_dpsgd.pytorch import private
from horovod_dpsgd.system.instances import instances_of

PURPOSE = "check that learners read different data"


def in_use() -> list[Any]:
    """Return the sampler of each DataLoader that is being iterated over. It looks at all objects, so call it once."""
    kind = private(dataloader, "_BaseDataLoaderIter", PURPOSE)
    samplers = (getattr(thing, "_index_sampler", None) for thing in instances_of(kind))
    return [getattr(sampler, "sampler", sampler) for sampler in samplers]  # a BatchSampler has the script's inside
