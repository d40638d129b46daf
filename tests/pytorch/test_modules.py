"""The quick walks through a model find what PyTorch's do."""

from torch import nn

from horovod_dpsgd.pytorch.modules import modules_in, parameters_in


def test_shared_and_missing_parts_come_in_pytorchs_order():
    shared = nn.Sequential(nn.Linear(2, 2, bias=False), nn.BatchNorm1d(2))
    model = nn.Sequential(nn.Sequential(nn.Linear(2, 2), shared), nn.Linear(2, 2), shared)
    model[1].weight = shared[0].weight
    model.register_module("missing", None)
    assert modules_in(model) == list(model.modules())
    assert list(map(id, parameters_in(model))) == list(map(id, model.parameters()))
