"""The sample from which a run estimates its consensus distance."""

import pytest
import torch

from horovod_dpsgd.algorithms.averaging import SAMPLED, scaled_sample


def test_a_sample_has_the_norm_of_tensors_whose_rows_columns_and_sizes_differ():
    torch.manual_seed(0)
    tensors = [
        torch.randn(4096, 256) * torch.logspace(0, -3, 4096)[:, None],
        torch.randn(1024, 1024) * (torch.arange(1024) % 8 == 0),
        torch.randn(64, 64, 3, 3).to(memory_format=torch.channels_last),
        100 * torch.randn(10),
        torch.empty(0),
    ]
    sample = scaled_sample(tensors, SAMPLED)
    assert len(sample) <= SAMPLED
    assert float(sample.norm()) == pytest.approx(float(torch.cat([t.flatten() for t in tensors]).norm()), rel=0.05)
