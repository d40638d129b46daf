"""Pack a state for another learner. Each tensor travels exactly, as codes, or not at all.

The receiver builds the same part of its own state, and describes those tensors in its request. The sender leaves out
the ones that are equal. A `Download` is the receiver's side, and `answer` the sender's.

If the state would take longer than about 20 steps to send, the new learner gets compressed weights, from up to four
learners. With PyTorch's Adam, AdamW and SGD, its first five batches then only build the optimizer's state. Other
optimizers' states are sent uncompressed.
"""

import base64
import hashlib
from collections.abc import Callable, Collection
from typing import Any

import torch
from torch import Tensor

from horovod_dpsgd.algorithms.moving import fingerprint
from horovod_dpsgd.job import codes
from horovod_dpsgd.script.state.frozen_weights import LARGE, is_plain
from horovod_dpsgd.script.state.registered import Keys, tensors_in

LEFT_OUT = "tensor left out"  # the only key of a dictionary that stands for a tensor. Its value is the tensor's name
MIN_BYTES = 64  # a smaller tensor is shorter than its description

State = dict[str, Any]


class Download:
    """Asks for another learner's version of the state `own`, and assembles the answers. It does not change `own`.

    Args:
        coded: The tensors that may travel as codes.
        keeps_large: Whether to do without other large registered tensors.

    Attributes:
        wishes: What to ask `answer` for next, by the names of tensors. It is empty when all have arrived.
    """

    def __init__(self, own: State, coded: Collection[Tensor] = (), keeps_large: bool = False) -> None:
        self._tensors: dict[str, Tensor] = {}
        self._originals: dict[str, str] = {}  # tied weights have several names, and travel under the first
        self._state: State | None = None
        self.wishes: dict[str, dict[str, Any]] = {}
        addresses = {t.data_ptr() for t in coded if is_plain(t)}
        first_names = dict[object, str]()
        for keys, t in tensors_in(own):
            name = _name(keys, t)
            if not name:
                continue
            self._tensors[name] = t.detach()
            is_coded = t.data_ptr() in addresses and t.dtype in codes.DTYPES and t.numel() >= codes.BLOCK
            first = first_names.setdefault((t.data_ptr(), t.shape, t.stride()), name) if is_coded else name
            self._originals[name] = first
            if first != name or (keeps_large and not is_coded and keys[0] == "registered" and t.numel() > LARGE):
                self.wishes[name] = {"is_unwanted": True}
            else:
                sketches = {"sketches": list(map(_sketch_as_text, _chunks(t)))} if is_coded else {}
                self.wishes[name] = {"fingerprint": fingerprint(t)} | sketches

    @property
    def has_begun(self) -> bool:
        return self._state is not None

    def receive(self, reply: State) -> None:
        """Take in the "state" and the "codes" that `answer` has returned. Later replies only add missing blocks."""
        self.wishes = {}
        for name in () if self.has_begun else {name for name, *_ in reply["codes"]}:
            # A copy, since the job may die before all blocks have arrived
            self._tensors[name] = self._tensors[name].to("cpu", copy=True, memory_format=torch.contiguous_format)
        for name, index, request, payload in reply["codes"]:
            chunk = _chunks(self._tensors[name])[index]
            values, retry = codes.decode(payload, chunk, codes.Request(*request))
            chunk.copy_(values)
            if retry:
                self.wishes.setdefault(name, {"retries": []})["retries"].append([index, list(retry)])
        self._state = self._state or reply["state"]

    def result(self) -> State:
        """Return the sender's state. Where a tensor was equal, it holds the receiver's own."""

        def filled_in(_keys: Keys, value: Any) -> Any:
            is_left_out = isinstance(value, dict) and LEFT_OUT in value
            return self._tensors[self._originals[value[LEFT_OUT]]] if is_left_out else value

        return dict(_rebuilt(self._state, filled_in))


def answer(state: State, wishes: dict[str, dict[str, Any]], donor: int, donors: int) -> tuple[State, list[Any]]:
    """Return the state without the tensors that a `Download` has or gets as codes, and this donor's share of these."""
    answers = []
    shares = [0] * donors

    def reduced(keys: Keys, value: Any) -> Any:
        name = _name(keys, value)
        wish = wishes.get(name)
        if not wish:
            return value
        is_needed = "retries" in wish or ("fingerprint" in wish and wish["fingerprint"] != fingerprint(value))
        asked = wish.get("retries") or list(enumerate(wish.get("sketches", ())))
        if not asked:
            return value if is_needed else {LEFT_OUT: name}
        chunks = _chunks(value)
        for index, details in asked:
            chunk = chunks[index]
            sender = shares.index(min(shares))
            shares[sender] += len(chunk)
            if is_needed and sender == donor:
                request = codes.Request(*details) if "retries" in wish else _first_request(chunk, details)
                answers.append([name, index, request, codes.encode(chunk, request)])
        return {LEFT_OUT: name}

    return _rebuilt(state, reduced), answers


def _sketch_as_text(chunk: Tensor) -> str:
    return base64.b64encode(codes.sketch(chunk).numpy().tobytes()).decode()


def _first_request(chunk: Tensor, receivers_sketch: str) -> codes.Request:
    sketch = codes.sketch(chunk)
    distance = float(sketch.dist(torch.frombuffer(bytearray(base64.b64decode(receivers_sketch)), dtype=sketch.dtype)))
    return codes.plan(chunk, float(sketch.norm()), distance, distance)


def _chunks(tensor: Tensor) -> tuple[Tensor, ...]:
    return tensor.detach().reshape(-1).split(codes.CHUNK)


def _name(keys: Keys, value: Any) -> str:
    """Return a short name that the corresponding tensors of two learners share; "" for what is always sent."""
    if not (isinstance(value, Tensor) and is_plain(value) and value.nbytes >= MIN_BYTES):
        return ""
    return hashlib.shake_128(f"{keys} {value.shape} {value.dtype}".encode()).hexdigest(8)


def _rebuilt(value: Any, replace: Callable[[Keys, Any], Any], keys: Keys = ()) -> Any:
    """Return a copy of nested containers, with `replace` applied to everything in them."""
    value = replace(keys, value)
    if isinstance(value, dict):
        items = {key: _rebuilt(item, replace, (*keys, key)) for key, item in value.items()}
        return value if all(items[key] is item for key, item in value.items()) else items  # a Counter stays one
    if isinstance(value, list | tuple):
        rebuilt = [_rebuilt(item, replace, (*keys, index)) for index, item in enumerate(value)]
        return rebuilt if isinstance(value, list) else tuple(rebuilt)
    return value
