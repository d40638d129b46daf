"""Where a release of PyTorch has changed what the library uses, a line says so."""

import torch
import torch.distributed.fsdp

from horovod_dpsgd.pytorch import scaler


def test_a_scaler_that_tells_its_scale_in_another_way_is_named(monkeypatch, caplog):
    assert scaler._is_supported.__wrapped__()
    monkeypatch.setattr(torch.amp.GradScaler, "step", lambda _, optimizer: optimizer.step())
    assert not scaler._is_supported.__wrapped__()
    assert "has changed GradScaler.step" in caplog.text
