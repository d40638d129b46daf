"""A list of optimizers behaves as its members do. programs/several_optimizers.py trains with several learners."""

import copy

import pytest
import torch
from conftest import find_program

from horovod_dpsgd.pytorch.combined import CombinedOptimizer
from horovod_dpsgd.pytorch.masters import Masters


class Counting(torch.optim.SGD):
    """Saves more than PyTorch's optimizers do."""

    calls = 0

    def state_dict(self):
        return super().state_dict() | {"calls": self.calls}

    def load_state_dict(self, state):
        super().load_state_dict(state)
        self.calls = state["calls"]


def combined(dtype=torch.float32):
    layer = torch.nn.Linear(3, 2, dtype=dtype)
    layer(torch.ones(3, dtype=dtype)).sum().backward()
    return CombinedOptimizer([torch.optim.Adam([layer.weight]), Counting([layer.bias], 0.1, momentum=0.5)])


def test_each_member_gets_its_own_state_back():
    saved, loaded = combined(), combined()
    saved.step()
    saved.optimizers[1].calls = saved.optimizers[1].state["total"] = 7
    loaded.load_state_dict(saved.state_dict())
    assert [repr(each.state_dict()["state"][0]) for each in saved.optimizers] == [
        repr(each.state_dict()["state"][0]) for each in loaded.optimizers
    ]
    assert loaded.optimizers[1].calls == loaded.optimizers[1].state["total"] == 7
    assert len(copy.deepcopy(loaded).state) == 3
    with pytest.raises(ValueError, match="number of parameter groups"):
        loaded.load_state_dict(saved.optimizers[0].state_dict())


def test_the_master_weights_of_one_member_are_found():
    optimizer = combined(torch.bfloat16)
    weight, bias = (group["params"][0] for group in optimizer.param_groups)
    optimizer.optimizers[1].state[bias]["master"] = bias.detach().float()
    masters = Masters(optimizer)
    masters.update([weight, bias])
    assert list(masters.of) == [id(bias)]


def test_lists_that_cannot_work_are_refused():
    layer = torch.nn.Linear(2, 2)
    with pytest.raises(ValueError, match="more than one optimizer"):
        CombinedOptimizer([torch.optim.Adam(layer.parameters()), torch.optim.Adam([layer.bias])])
    with pytest.raises(ValueError, match="LBFGS"):
        CombinedOptimizer([torch.optim.Adam([layer.weight]), torch.optim.LBFGS([layer.bias])])


@pytest.mark.mpi
def test_a_list_trains_and_resumes_as_separate_wrappers_do(torchrun, tmp_path, soak):
    torchrun(2, find_program("several_optimizers.py"), tmp_path)
