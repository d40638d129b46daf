"""Find the samplers from which a script is reading. It gives this library no loader unless it uses `epochs()`."""

import gc
from typing import Any

from torch.utils.data import dataloader

from horovod_dpsgd.pytorch import private

PURPOSE = "check that learners read different data"


def in_use() -> list[Any]:
    """Return the sampler of each DataLoader that is being iterated over. It looks at all objects, so call it once."""
    kind = private(dataloader, "_BaseDataLoaderIter", PURPOSE)
    samplers = (getattr(thing, "_index_sampler", None) for thing in gc.get_objects() if issubclass(type(thing), kind))
    return [getattr(sampler, "sampler", sampler) for sampler in samplers]  # a BatchSampler has the script's inside
