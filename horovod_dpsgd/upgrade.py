"""Upgrade a loaded optimizer state to today's format, so that no other module needs to know the earlier ones.

The given state is never modified, and no weights are copied. Each function raises DataError for a newer format, and
names `origin` in it. States store their format from 13 on. One without it takes all steps, which keep what it has.
"""

import re
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from horovod_dpsgd.formats import FORMAT, check_known

DECENTRALIZED = "decentralized"  # the key of DPSGD's own state in a PyTorch state dict
OF_FIXED_GROUP = "of_fixed_group"  # the key that marks a fixed group's file of `checkpointing()`

State = dict[str, Any]


def checkpoint(state: State, origin: str) -> State:
    """Upgrade the contents of a file of `checkpointing()`. Any other dictionary only gains entries."""
    optimizer = optimizer_state(state.get("optimizer", {}), origin)
    state = {"registered_classes": [], "job": None} | state | {"optimizer": optimizer}
    if "on_gpu" not in state:  # up to format 3, which also stored None for a data set, a sampler or a loader
        no_position: State = {"entries": {}, "at_start": {}}
        state["registered"] = [no_position if each is None else each for each in state.get("registered", ())]
        state["on_gpu"] = [[] for _ in state["registered"]]
    if "run" not in optimizer.get(DECENTRALIZED, {}).get("progress", {}):  # up to format 25 only elastic jobs had one
        state[OF_FIXED_GROUP] = True
    return state


def optimizer_state(state: State, origin: str = "the optimizer's state") -> State:
    """Upgrade the result of `DecentralizedOptimizer.state_dict`. That of a plain optimizer is returned as it is."""
    if "saved_by" in state and "optimizer" in state:  # at first, DPSGD's state contained the optimizer's
        state = state["optimizer"] | {DECENTRALIZED: state}
    return state | {DECENTRALIZED: algorithm_state(state[DECENTRALIZED], origin)} if state.get(DECENTRALIZED) else state


def algorithm_state(state: State, origin: str = "the algorithm's state") -> State:
    """Upgrade the result of `Algorithm.state_dict`, or the entry `DECENTRALIZED` of an optimizer's state."""
    found = check_known(state.get("format", 1), origin)
    for number, step in STEPS.items():
        if found < number:
            state = step(state)
    return state | {"format": FORMAT}


def earlier_fingerprints(state: State) -> list[Callable[[Tensor], int]]:
    """Return the functions, beside today's, that may have made the fingerprints in an upgraded algorithm's state."""
    return [summed_fingerprint] if state.get("summed_fingerprints") else []


def summed_fingerprint(tensor: Tensor) -> int:
    """Return the fingerprint that a tensor had up to format 5."""
    words = tensor.detach().cpu().view(getattr(torch, f"int{8 * tensor.itemsize}"))
    return int(words.sum(dtype=torch.promote_types(words.dtype, torch.int32)))


def _to_2(state: State) -> State:
    if "outer" in state:
        state = _filled(state, {"outer": {"names": None}})
    if "saved_by" in state and "progress" not in state:
        size = int(state["saved_by"].split()[3].rstrip(","))  # "learner 0 of 4, topology ..."
        position = {"epoch_steps": 0, "epoch_batches": 0, "offset": 0, "read": 0}
        state = state | {"progress": {"batches": state["step"] * size, "size": size} | position}
    return _filled(state, {"beside": [], "left_out": {}})


def _to_5(state: State) -> State:
    if "rescaling" in state:
        pending = [t if t.dim() == 3 else _four_products(*t) for t in state["rescaling"]["signal"]["pending"]]
        signal = {"places": [0] * len(pending)} | dict.fromkeys(("momentum", "shared", "recent", "sketch"), _empty())
        rows = {"hits": {}, "updates": 0, "shares": {}}
        state = _filled(state, {"rescaling": {"signal": signal, "rows": rows, "has_news": False}})
        state["rescaling"]["signal"]["pending"] = pending
    return _filled(state, {"wrapped": {}})


def _to_7(state: State) -> State:
    if "rescaling" in state:
        state = _filled(state, {"rescaling": {"signal": {"uses": _empty()}, "frequencies": []}})
    # Format 6 changed the fingerprints, but only the next one can be recognized
    return state if "unaveraged" in state else state | {"unaveraged": [], "summed_fingerprints": True}


def _to_10(state: State) -> State:
    positions = state.get("data_positions")
    if positions and not positions.get("ranks"):
        unknown = {"ranks": positions["width"], "has_batch_size": None, "passes": 0}
        state = state | {"data_positions": positions | unknown}
    if "rescaling" not in state:
        return state
    added = {
        "signal": {"misses": _empty(), "trained_rows": []},
        "rows": {"recent": {}},
        "peaks": _empty(rows=2).double(),
        "second_moment": {
            "memory": {"windows": [], "starts": None, "usual_squares": None, "last_squares": None},
            "profiles": {"shares": 0, "outgoing": [0, _empty().byte()], "received": []},
        },
    }
    return _filled(state, {"rescaling": added})


def _to_26(state: State) -> State:
    if "saved_by" in state:
        state = state | {"options": _options_in(state), "rates_may_differ": True}
    state = _codec_to_26(state)
    state |= {key: _codec_to_26(value) for key, value in state.items() if key.startswith("share ")}  # of one rank
    if "rescaling" in state:
        rescaling = dict(state["rescaling"])
        matrices = rescaling.pop("sharp_directions", {"matrices": []})["matrices"]
        state["rescaling"] = rescaling | {"damping": [[position, directions] for position, directions, *_ in matrices]}
    return state


def _options_in(state: State) -> State:
    """Return what a state tells of its script's options. It does not tell the N of a compression."""
    found = re.search(r"topology (.+?)(?: of (\d+) ranks each)?(?:, seed .*)?$", state["saved_by"])
    if not found or found[1] == "none (ssgd)" or not state["step"]:
        return {}
    options = {"topology": found[1], "ranks_per_learner": int(found[2] or 1)}
    options |= {"rescale_updates": "rescaling" in state, "scale_clipping": False}
    codecs = [state, *(value for key, value in state.items() if key.startswith("share "))]
    may_compress = found[1] == "hierarchical" or any("scales" in each or "distances" in each for each in codecs)
    return options if may_compress else options | {"compression": "none"}


def _codec_to_26(state: State) -> State:
    """Leave out a message of `compression=N` that was in flight. All partners then send a new one."""
    if "scales" not in state:
        return state
    kept = {key: value for key, value in state.items() if key != "published"}
    return {"distances": []} | kept  # formats up to 20 lack them


# By the format that each step leads to. The others only added entries that are optional today, or no longer read
STEPS = {2: _to_2, 5: _to_5, 7: _to_7, 10: _to_10, 26: _to_26}


def _filled(state: State, defaults: State) -> State:
    """Return `state` with the nested entries that it lacks. The dictionaries that `defaults` names are copies."""
    nested = {key: _filled(state.get(key, {}), value) for key, value in defaults.items() if isinstance(value, dict)}
    return defaults | state | nested


def _empty(rows: int = 0) -> Tensor:
    """Return statistics of no parameter, which their reader pads with zeros."""
    return torch.zeros(rows, 0, dtype=torch.float32, device="cpu")


def _four_products(with_last: Tensor, square: Tensor) -> Tensor:
    """Return the `Products` of a step in 16 parts, from the two that format 3 had. The momentum is the gradient."""
    products = square.new_zeros(4, 16, len(square))
    products[:3, 0] = torch.stack([with_last, square, square])
    return products
