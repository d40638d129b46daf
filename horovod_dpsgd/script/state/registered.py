"""The states of the objects given to `register_state`, which one learner saves or sends, and others load."""

from __future__ import annotations

import json
import zlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor, device, nn
from torch.utils.data import DataLoader

from horovod_dpsgd.job.elastic.state import pack
from horovod_dpsgd.parameters import checksum
from horovod_dpsgd.pytorch.dtensor import is_sharded, sharded_like
from horovod_dpsgd.pytorch.state import own_names, with_metadata
from horovod_dpsgd.script.warnings import listed, log

Keys = tuple[Any, ...]  # the keys and indices that lead to a tensor in a state

_data_states: WeakSet[DataState] = WeakSet()


class DataState:
    """Wraps a dataset, sampler or loader, and shares only those entries of its state that apply to the whole job.

    A learner keeps the entries that differed from the sender's at the start, such as a rank or a random state, or
    it would repeat the sender's batches. It also keeps those that change while `epochs()` or `intervals()` reads,
    since these find the position by themselves. A loader's state is only a position.
    """

    def __init__(self, data: Any) -> None:
        self._data = data
        self._kept: list[str] = []  # the entries that the last load has left alone, for the warning
        self.may_warn = True
        self._at_start = self.checksums()
        self.positions: set[Any] = set()  # the keys of the entries that change while the data are read
        _data_states.add(self)

    def _entries(self) -> dict[Any, Any]:
        """Return the state as a dictionary. A state of any other type becomes a single entry with the key None."""
        if isinstance(self._data, DataLoader):
            return {}
        state = self._data.state_dict()
        if isinstance(state, dict):
            return state
        return {None: state}

    def checksums(self) -> dict[Any, int]:
        """Return a checksum of each entry that can be sent."""
        result = {}
        for key, value in self._entries().items():
            with suppress(TypeError):  # `load_state_dict` names such an entry
                message = pack(value)
                result[key] = zlib.crc32(json.dumps(message.header).encode(), checksum([message.payload]))
        return result

    def state_dict(self) -> dict[str, Any]:
        shared = self.checksums().keys() - self.positions
        entries = {key: value for key, value in self._entries().items() if key in shared}
        return {"entries": entries, "at_start": self._at_start}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        shared = {}
        for key, value in state["entries"].items():
            # An entry that differed from the beginning, such as a rank, belongs to the sender alone
            if state["at_start"].get(key) == self._at_start.get(key):
                shared[key] = value

        own = self._entries()
        if None in shared:  # the state is not a dictionary
            self._data.load_state_dict(shared[None])
        elif shared:
            self._data.load_state_dict(own | shared)

        if isinstance(self._data, DataLoader):
            self._kept = ["position"]
        else:
            self._kept = [str(key) for key in own if key not in shared]

    def warn(self) -> None:
        if self._kept and self.may_warn:
            self.may_warn = False
            line = "the registered %s keeps this learner's own %s: only epochs() and intervals() find the position"
            log.warning(line, type(self._data).__name__, listed(self._kept))


def warn_about_positions() -> None:
    """Warn about data that a loaded state has not positioned. Only after a step is it known how the script reads."""
    for state in _data_states:
        state.warn()


@contextmanager
def reading_data() -> Iterator[None]:
    """Note which entries of the registered data change in the block."""
    before = {state: state.checksums() for state in _data_states}
    try:
        yield
    finally:
        for state, checksums in before.items():
            state.may_warn = False
            changed = state.checksums().items() ^ checksums.items()  # includes added and removed entries
            state.positions.update(key for key, _ in changed)


def tensors_in(state: Any, keys: Keys = ()) -> Iterator[tuple[Keys, Tensor]]:
    if isinstance(state, Tensor):
        yield keys, state
    elif isinstance(state, dict | list | tuple):
        items = state.items() if isinstance(state, dict) else enumerate(state)
        for key, value in items:
            yield from tensors_in(value, (*keys, key))


def has_shards(state: Any) -> bool:
    return any(is_sharded(t) for _, t in tensors_in(state))


def sharded_for(own: dict[str, Any], state: dict[str, Any]) -> dict[str, Any]:
    """Return a module's `state`, of whole tensors or of this rank's parts, sharded like its `own` state dict."""
    return {name: sharded_like(own.get(name), state[saved]) for saved, name in own_names(state, own).items()}


def load(thing: Any, state: Any, on_gpu: list[Keys], gpu: device) -> None:
    """Load a state whose tensors are in host memory. An object may keep them, so they are moved to its devices first.

    Args:
        on_gpu: The tensors that were on a GPU when they were saved. It decides for those that the object has yet to
            make.
    """
    may_hold_module = not isinstance(thing, DataState) and any(tensors_in(state))
    own = thing.state_dict() if may_hold_module or isinstance(thing, nn.Module) else {}
    if isinstance(thing, nn.Module) and has_shards(own):
        state = sharded_for(own, state)
    elif gpu.type != "cpu":
        _move_to_devices_of(thing, state, on_gpu, gpu)
    thing.load_state_dict(with_metadata(state, own))


def _move_to_devices_of(thing: Any, state: Any, on_gpu: list[Keys], gpu: device) -> None:
    tensors = dict(tensors_in(state))
    if not tensors:
        return
    devices = dict.fromkeys(on_gpu, gpu)
    for keys, own in tensors_in(thing.state_dict()):
        devices[keys] = own.device
    for keys, tensor in tensors.items():
        tensor.data = tensor.to(devices.get(keys, tensor.device))  # in place, because it may be inside a tuple


def pack_json(values: object) -> Tensor:
    """Return JSON as a tensor for a registered state: a long list would not fit into the header of a message."""
    return torch.frombuffer(bytearray(zlib.compress(json.dumps(values, default=str).encode())), dtype=torch.uint8)


def unpack_json(packed: Tensor) -> Any:
    return json.loads(zlib.decompress(packed.numpy().tobytes()))
