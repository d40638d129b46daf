"""test_device.py has the trials on simulated GPUs."""

from contextlib import nullcontext
from unittest import mock

import pytest

from horovod_dpsgd.training.startup import trial_step


@pytest.mark.parametrize(
    ("message", "counts"),
    [
        ("can't convert cuda:0 device type tensor to numpy", True),
        ("unknown ID tensor(3, device='cuda:0')", False),
        ("Input type (torch.FloatTensor) and weight type (torch.cuda.FloatTensor) should be the same", True),
        ("Input type (torch.cuda.ByteTensor) and weight type (torch.cuda.FloatTensor) should be the same", False),
    ],
)
def test_only_an_error_about_the_device_fails_the_trial_of_a_score(monkeypatch, message, counts):
    monkeypatch.setattr(trial_step, "scored_batches", lambda _task, batches, _device: batches)
    task = mock.Mock(**{"score.side_effect": TypeError(message)})
    with pytest.raises(TypeError) if counts else nullcontext():
        trial_step._score_training_batch(mock.Mock(), task, ())
    assert task.score.called
