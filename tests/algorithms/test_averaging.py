"""The sketch from which a run estimates its consensus distance."""

import pytest
import torch

from horovod_dpsgd.algorithms.averaging import count_sketch


@pytest.mark.parametrize("changed", [slice(None), slice(None, None, 2**14), slice(500, 600)])
def test_sketches_are_as_far_apart_as_their_weights_wherever_these_differ(changed):
    torch.manual_seed(0)
    weights = torch.randn(2**18)
    others = weights.clone()
    others[changed] += 1e-4
    equal = [torch.tensor([-torch.inf, -3e38]).repeat(2**14), torch.empty(0)]
    distance = count_sketch([weights, *equal]).dist(count_sketch([others, *equal]))
    assert float(distance) == pytest.approx(float(weights.dist(others)), rel=0.02)
