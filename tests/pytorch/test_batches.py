from collections import UserDict, namedtuple
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from horovod_dpsgd.errors import DataError
from horovod_dpsgd.pytorch.batches import count_samples, loss_divisors, split, to_device

Pair = namedtuple("Pair", "inputs labels")


@pytest.mark.parametrize(("samples", "parts"), [(6, 3), (5, 4), (2, 4), (7, 1)])
def test_tensors_are_split_as_by_chunk(samples, parts):
    inputs = torch.arange(samples)
    found = split((inputs,), parts)
    torch.testing.assert_close([part for (part,) in found], list(inputs.chunk(parts)))
    means = [part.double().mean() / divisor for (part,), divisor in zip(found, loss_divisors(found), strict=True)]
    assert float(sum(means)) == pytest.approx(float(inputs.double().mean()))


def test_equal_parts_are_divided_by_exactly_their_number():
    assert loss_divisors(split((torch.ones(21),), 7)) == [7] * 7


@pytest.mark.parametrize("kind", [dict, UserDict])
def test_every_field_follows_its_samples(kind):
    rows = torch.arange(3)
    fields = {"language": "en", "scale": torch.tensor(2), "none": None, "names": ("a", "b", "c")}
    fields |= {"pair": Pair(rows, np.arange(3)), "flat": torch.arange(6), "boxes": [{"at": row} for row in rows]}
    batch = (kind(fields), rows)
    _, (last, labels) = split(batch, 2)
    assert type(last) is kind and count_samples(batch) == 3
    assert (last["language"], last["scale"], last["none"], last["names"]) == ("en", 2, None, ("c",))
    assert (last["pair"].inputs, last["pair"].labels, last["boxes"], labels) == (2, 2, [{"at": 2}], 2)
    assert last["flat"].tolist() == [4, 5]

    moved, _ = to_device(batch, "meta")
    assert type(moved) is kind and moved["names"] == fields["names"]
    assert moved["pair"].inputs.is_meta and moved["boxes"][0]["at"].is_meta and not batch[0]["flat"].is_meta


@pytest.mark.parametrize(
    ("lengths", "parts", "expected"),
    [
        ((12, 4), 2, [(6, 2), (6, 2)]),
        ((4, 7), 2, [(2, 4), (2, 3)]),
        ((0, 4), 2, [(0, 2), (0, 2)]),
        ((8, 2), 4, [(4, 1), (4, 1)]),
        ((8, 1), 4, [(8, 1)]),
        ((0, 0), 2, [(0, 0)]),
    ],
)
def test_fields_of_different_lengths_are_each_cut_and_none_becomes_empty(lengths, parts, expected):
    batch = tuple(map(torch.arange, lengths))
    found = split(batch, parts)
    assert [tuple(map(len, part)) for part in found] == expected
    torch.testing.assert_close(tuple(map(torch.cat, zip(*found, strict=True))), batch)


def test_a_batch_needs_samples_that_can_be_counted():
    assert count_samples({"texts": ["a", "b"]}) == 2
    with pytest.raises(DataError, match="a tuple or a dictionary"):
        count_samples(object())


def test_an_object_whose_chunk_is_not_a_method_goes_to_every_part():
    config = SimpleNamespace(chunk=16)
    assert [part[1] for part in split((torch.ones(4), config), 2)] == [config, config]
