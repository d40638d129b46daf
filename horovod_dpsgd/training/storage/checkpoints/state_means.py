"""Average the states that ranks have saved, in one process or in a job."""

from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any

import torch

from horovod_dpsgd.job.learners import Learners

Keys = tuple[Any, ...]  # the path to a value in nested dictionaries


def of_states(states: Iterable[dict[str, Any]]) -> tuple[dict[Keys, Any], Counter[Keys]]:
    """Return the means over saved states, and how many tensors went into each.

    Only two states are in memory at a time. An entry that some learners lack, such as optimizer state of a parameter
    without gradients, is the others' mean.
    """
    means: dict[Keys, Any] = {}
    counts: Counter[Keys] = Counter()
    for keys, value in chain.from_iterable(map(_values, states)):
        if isinstance(value, torch.Tensor) and value.is_floating_point():
            counts[keys] += 1
            if counts[keys] > 1:
                mean = means[keys].double()
                new = value.double()
                # lerp subtracts, which would turn a mask's -inf into NaN
                value = torch.where(mean == new, new, mean.lerp(new, 1 / counts[keys])).to(value.dtype)
        elif keys in means:
            continue
        means[keys] = value
    return means, counts


def over_ranks(means: dict[Keys, Any], counts: Counter[Keys], learners: Learners) -> dict[Keys, Any]:
    """Combine the ranks' `means`, weighted by `counts`. Other entries are the first one's that has any. Collective."""
    shapes = {keys: (count, means[keys].shape, means[keys].dtype) for keys, count in counts.items()}
    everyone = learners.gather(shapes, "reading a checkpoint")
    first = learners.gather(bool(means)).index(True)
    result = learners.broadcast({keys: None if keys in counts else value for keys, value in means.items()}, first)
    for keys in dict.fromkeys(keys for saved in everyone for keys in saved):
        entries = [saved[keys] for saved in everyone if keys in saved]
        _, shape, dtype = entries[0]
        part = means[keys].double() * counts[keys] if keys in counts else torch.zeros(shape, dtype=torch.float64)
        mean = learners.sum(part).div_(sum(count for count, _, _ in entries))
        learners.broadcast_(mean)  # MPI need not give all the same bits
        result[keys] = mean.to(dtype)
    return result


def _values(state: dict[str, Any], above: Keys = ()) -> Iterator[tuple[Keys, Any]]:
    """Yield every value in nested dictionaries, with its path."""
    for key, value in state.items():
        if isinstance(value, dict) and value:
            yield from _values(value, (*above, key))
        else:
            yield (*above, key), value


def nested(values: dict[Keys, Any]) -> dict[str, Any]:
    """Return the nested dictionaries that `_values` flattened."""
    state: dict[str, Any] = {}
    for keys, value in values.items():
        inner = state
        for key in keys[:-1]:
            inner = inner.setdefault(key, {})
        if isinstance(value, dict):
            inner.setdefault(keys[-1], {})  # another learner's may have entries
        else:
            inner[keys[-1]] = value
    return state
