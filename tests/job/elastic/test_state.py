import json
import math
from collections import Counter

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from horovod_dpsgd.job.elastic.link import Message
from horovod_dpsgd.job.elastic.state import pack, unpack


def sent(state):
    header, payload, _ = pack(state)
    return unpack(Message(json.loads(json.dumps(header)), payload))


def test_values_keep_their_types():
    state = {0: (0.9, 1), "0": [None, True, "tensor", float("inf")], "at": Counter([3, 3]), "as": torch.bfloat16}
    assert repr(sent(state)) == repr(state)


def test_tensors_keep_their_values():
    tensors = [torch.tensor([True]), torch.tensor(3), torch.empty(0, 2), torch.randn(2, 3).bfloat16().T]
    tensors.append(torch.arange(6.0)[::2])
    torch.testing.assert_close(sent(tensors), tensors, rtol=0, atol=0)


def test_other_objects_are_refused():
    with pytest.raises(TypeError, match="function cannot be handed over"):
        pack({"schedule": sent})


quick = settings(derandomize=True, database=None, deadline=None, max_examples=50)
DTYPES = st.sampled_from([torch.bool, torch.uint8, torch.int64, torch.bfloat16, torch.float32, torch.complex64])
SHAPES = st.lists(st.integers(0, 3), max_size=3)
TENSORS = st.builds(lambda shape, dtype: torch.arange(math.prod(shape)).view(shape).to(dtype), SHAPES, DTYPES)
KEYS = st.integers() | st.text(max_size=3)
STATES = st.recursive(
    TENSORS | DTYPES | KEYS | st.none() | st.floats(),
    lambda inner: st.lists(inner, max_size=3) | st.tuples(inner, inner) | st.dictionaries(KEYS, inner, max_size=3),
    max_leaves=5,
)
NAMES = st.sampled_from(["tensor", "dtype", "list", "set", "dict", "counter", "torch.float32", "torch.qint8", "eval"])
SIZES = st.lists(st.integers(-2, 3) | st.sampled_from([2**40, 2**70, 0.5, "1"]), max_size=3)
OUTLINES = st.recursive(
    NAMES | SIZES | st.builds(lambda dtype, shape: ["tensor", [dtype, shape]], NAMES | DTYPES.map(str), SIZES),
    lambda inner: st.lists(inner, max_size=3) | st.tuples(NAMES, inner).map(list),
    max_leaves=4,
)


@quick
@given(STATES)
def test_any_state_arrives_as_it_was(state):
    assert repr(sent(state)) == repr(state)


@quick
@given(OUTLINES, st.sampled_from([0, 1, 4, 8]))
def test_any_outline_is_refused_or_fits_its_payload(outline, size):
    try:
        state = unpack(Message(outline, torch.zeros(size, dtype=torch.uint8)))
    except ValueError:
        return
    assert len(pack(state).payload) == size


@pytest.mark.parametrize("shape", [[2**40], [-1], [1], [3]])
def test_a_shape_that_does_not_fit_the_payload_is_refused(shape):
    with pytest.raises(ValueError, match="a learner has sent"):
        unpack(Message(["tensor", ["torch.float32", shape]], torch.zeros(8, dtype=torch.uint8)))
