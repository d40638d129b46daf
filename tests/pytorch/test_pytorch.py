"""Where a release of PyTorch has changed what the library uses, a line says so."""

import importlib
import sys

import pytest
import torch
import torch.distributed.fsdp

from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.pytorch import scaler


def test_a_scaler_that_tells_its_scale_in_another_way_is_named(monkeypatch, caplog):
    assert scaler._is_supported.__wrapped__()
    monkeypatch.setattr(torch.amp.GradScaler, "step", lambda _, optimizer: optimizer.step())
    assert not scaler._is_supported.__wrapped__()
    assert "has changed GradScaler.step" in caplog.text


def test_sharded_models_say_which_release_they_need(monkeypatch):
    monkeypatch.delattr(torch.distributed.fsdp, "FSDPModule", raising=False)
    monkeypatch.delitem(sys.modules, "horovod_dpsgd.script.state.sharded", raising=False)
    with pytest.raises(MachineError, match=r"sharded models need PyTorch 2\.6"):
        importlib.import_module("horovod_dpsgd.script.state.sharded")
