"""Combine the states of an elastic learner's ranks: that of rank 0, and for each other rank what differs from it.

Usually that is little. But a rank has its own shards and its own position in a stream, and it may have its own buffers,
registered objects, or part of the optimizer's state. None of these is replaced by rank 0's.

Rank k of a new learner gets them from rank k of another learner, or from a checkpoint if the number of ranks is
unchanged.
"""

from collections.abc import Iterator
from typing import Any

from torch import Tensor

from horovod_dpsgd.algorithms.moving import fingerprint
from horovod_dpsgd.job.elastic.ranks import Ranks
from horovod_dpsgd.pytorch.dtensor import is_sharded
from horovod_dpsgd.script.state.frozen_weights import is_plain
from horovod_dpsgd.script.warnings import log

# The entry of the differences. For each rank they are a list of [keys, value], or of [keys] for an entry that it lacks
OF_RANKS = "of_ranks"


def combined(state: dict[str, Any], ranks: Ranks) -> dict[str, Any]:
    """Add the other ranks' differences to the leader's state. Sharded tensors are left to the caller. Collective."""
    if ranks.size == 1:
        return state
    own = _digest(state, ranks.rank)
    first = ranks.scatter(lambda _: [own] * ranks.size)
    changes = list(_differences(state, own, first, []))
    return state | {OF_RANKS: ranks.scatter(lambda of_ranks: [of_ranks, *[[]] * (ranks.size - 1)], changes)}


def own(state: dict[str, Any], ranks: Ranks) -> dict[str, Any]:
    """Turn the result of `combined` into this rank's state, in place."""
    of_ranks = state.pop(OF_RANKS, [])
    if len(of_ranks) != ranks.size:
        paths = (keys for changes in of_ranks for keys, *_ in changes)
        if ranks.is_leader and any(keys[0] == "registered" or keys[:2] == ["optimizer", "state"] for keys in paths):
            log.warning(
                "the %d ranks that saved this state had different optimizer states or registered objects. With %d "
                "ranks per learner, all get those of rank 0",
                len(of_ranks),
                ranks.size,
            )
        return state
    for (*path, last), *value in of_ranks[ranks.rank]:
        container = state
        for key in path:
            container = container[key]
        if value:
            (container[last],) = value
        else:
            del container[last]
    return state


def _digest(value: Any, rank: int) -> Any:
    """Return a small object of the same nesting, which is equal on two ranks if the values are."""
    if isinstance(value, dict):
        return {key: _digest(item, rank) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_digest(item, rank) for item in value]
    if is_sharded(value):
        return "sharded"
    if isinstance(value, Tensor):
        return f"{value.shape} {value.dtype} {fingerprint(value) if is_plain(value) else f'of rank {rank}'}"
    return repr(value)


def _differences(value: Any, digest: Any, first: Any, keys: list[Any]) -> Iterator[list[Any]]:
    if digest == first:
        return
    if isinstance(value, dict) and isinstance(first, dict):
        yield from ([[*keys, key]] for key in first if key not in value)
        for key, item in value.items():
            yield from _differences(item, digest[key], first.get(key), [*keys, key])
    elif isinstance(value, list) and isinstance(first, list) and len(value) == len(first):
        for index, item in enumerate(value):
            yield from _differences(item, digest[index], first[index], [*keys, index])
    else:
        yield [keys, value]
