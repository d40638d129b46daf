import json
from collections import Counter

import pytest
import torch

from horovod_dpsgd.job.elastic.link import Message
from horovod_dpsgd.job.elastic.state import pack, unpack


def sent(state):
    header, payload = pack(state)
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
