"""Let each class start from the row that a pretrained classifier has for it, wherever that row is.

Classes are matched by name. Case and separators do not matter, and `neg` matches `NEGATIVE`. If no name matches, the
labels 0, 1, 2, ... stand for the outputs with these numbers. Failing that, a head with the right number of outputs is
kept as it is, with a warning, and any other head is replaced.
"""

import re
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import nn

from benchmarks.common.pretrained import read
from benchmarks.common.wording import abridged
from benchmarks.nlp.models import hugging_face

SHORTEST_ABBREVIATION = 3  # as in "neg" and "pos"


def match(model: Any, name: str, classes: Sequence[str]) -> str:
    """Reorder the output layer of a classifier that was just loaded from `name`. Return any remark for the user."""
    labels = read("AutoConfig", name, may_fetch=False).id2label
    known = [str(labels[row]) for row in sorted(labels)]
    rows = matching_rows(classes, known)
    has_same_size = len(known) == len(classes)
    if not (rows or has_same_size):
        return ""
    source = model if has_same_size else hugging_face.classifier(name, len(known), may_fetch=False)
    path, old = _output_layer(source, len(known))
    if re.sub(r"^base_model\.model\.|\.modules_to_save\.default", "", f"{path}.weight") in source.new_weights:
        return ""  # the files have no head
    if not rows:
        return (
            f"warning: the pretrained head is for the classes {abridged(known)}, and its outputs are kept in this "
            f"order for {abridged(classes)}. Labels with its names would be matched by name"
        )
    _, new = _output_layer(model, len(classes))
    _copy_rows(old, new, rows)
    pairs = abridged([f"{classes[row]} from {known[old_row]}" for row, old_row in sorted(rows.items())])
    return f"{len(rows)} of {len(classes)} classes start from outputs of the pretrained head: {pairs}"


def matching_rows(classes: Sequence[str], known: Sequence[str]) -> dict[int, int]:
    """Return the index in `known` for each index in `classes` that has one.

    Names are compared exactly, then without case and punctuation, and then as abbreviations. If that finds none,
    labels that all number rows of the head stand for these, as in most data sets on the hub.
    """
    rows: dict[int, int] = {}
    tests: tuple[Callable[[str, str], bool], ...] = (str.__eq__, _is_respelled, _is_abbreviated)
    for is_same in tests:
        free = [old for old in range(len(known)) if old not in rows.values()]
        unmatched = [new for new in range(len(classes)) if new not in rows]
        pairs = [(new, old) for new in unmatched for old in free if is_same(classes[new], known[old])]
        for new, old in pairs:
            if sum(new == other_new or old == other_old for other_new, other_old in pairs) == 1:
                rows[new] = old
    numbers = {str(row): row for row in range(len(known))}
    if not rows and all(name in numbers for name in classes):
        return {new: numbers[name] for new, name in enumerate(classes)}
    return rows


def _is_respelled(one: str, other: str) -> bool:
    return _letters(one) == _letters(other) != ""


def _is_abbreviated(one: str, other: str) -> bool:
    short, long = sorted((_letters(one), _letters(other)), key=len)
    return short.isalpha() and len(short) >= SHORTEST_ABBREVIATION and long.startswith(short)


def _letters(name: str) -> str:
    """Return a name without case, and without the separators between its words. A number keeps its sign."""
    return re.sub(r"(?<=\w)[\s_-]+(?=\w)", "", name.strip().casefold())


def _output_layer(model: nn.Module, classes: int) -> tuple[str, nn.Linear]:
    """Return the name of the trained layer that gives the logits, and that layer. Under LoRA it has a frozen twin."""
    layers = [(path, layer) for path, layer in model.named_modules() if isinstance(layer, nn.Linear)]
    return [(path, layer) for path, layer in layers if layer.out_features == classes and layer.weight.requires_grad][-1]


@torch.no_grad()
def _copy_rows(old: nn.Linear, new: nn.Linear, rows: dict[int, int]) -> None:
    """Give `new`, which may be `old`, these rows of it. Classes without one start from zero."""
    for source, target in zip(old.parameters(), new.parameters(), strict=True):
        matched = source[list(rows.values())]  # a copy
        target.zero_()
        target[list(rows)] = matched
