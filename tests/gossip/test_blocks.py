"""A model's parameters in blocks: every element once, whole cache lines, and views of the current memory."""

from __future__ import annotations

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from horovod_dpsgd.gossip.blocks import Blocks, cut
from horovod_dpsgd.parameters import FlatParameters

SIZES = (1, 16, 50, 64, 10**6)  # elements


class Net(nn.Module):
    """Parameters larger and smaller than most blocks, and a scalar, an empty, a transposed, a tied and a frozen one."""

    def __init__(self):
        super().__init__()
        self.scale = nn.Parameter(torch.tensor(1.5))
        self.large, self.norm = nn.Linear(23, 31), nn.BatchNorm1d(31)
        self.nothing = nn.Parameter(torch.empty(0, 4))
        self.turned = nn.Parameter(torch.randn(17, 13).t())
        self.tied = self.large.weight
        self.frozen = nn.Parameter(torch.randn(5), requires_grad=False)
        self.conv = nn.Conv2d(3, 4, 3).to(memory_format=torch.channels_last)
        self.small = nn.Linear(2, 3)


@given(
    parameters=st.lists(st.tuples(st.integers(0, 12).map(lambda lines: 16 * lines), st.booleans()), max_size=12),
    block=st.integers(1, 8).map(lambda lines: 16 * lines),
)
def test_pieces_cover_all_elements_once_and_in_order(parameters, block):
    extents, uncut = [extent for extent, _ in parameters], [whole for _, whole in parameters]
    blocks = cut(extents, block, uncut)
    covered = [(number, first + i) for pieces in blocks for number, first, size in pieces for i in range(size)]
    assert covered == [(number, i) for number, extent in enumerate(extents) for i in range(extent)]
    for pieces in blocks:
        assert pieces
        assert sum(size for _, _, size in pieces) <= block or (len(pieces) == 1 and uncut[pieces[0][0]])
        assert all(size == extents[number] for number, _, size in pieces if uncut[number])


@pytest.mark.parametrize("size", SIZES)
def test_blocks_are_whole_cache_lines_and_follow_each_other(size):
    parameters = FlatParameters(Net().double())
    blocks = Blocks(parameters, size).now()
    ends = [0, *(each.stop for each in blocks)]
    assert [each.start for each in blocks] == ends[:-1]
    assert ends[-1] == parameters.numel
    assert all(each.stop > each.start and each.start * 8 % 64 == 0 for each in blocks)


@pytest.mark.parametrize("size", SIZES)
def test_blocks_are_views_of_parameters_that_move(size):
    """Between steps a script may move parameters to other memory, other strides, or memory with gaps."""
    net = Net()
    parameters = FlatParameters(net)
    blocks = Blocks(parameters, size)
    moves = {
        net.large.weight: lambda p: p.clone(),
        net.turned: lambda p: p.contiguous(),
        net.small.weight: lambda p: torch.empty(3, 5)[:, ::2][:, :2].copy_(p),
    }
    for p, move in moves.items():
        flat = parameters.gather()
        p.data = move(p.data)
        for block in blocks.now():
            for weights, value in zip(block.weights, block.of(flat), strict=True):
                assert torch.equal(weights, value)
                weights.add_(1)
        used = parameters.gather([torch.ones_like(p) for p in parameters.parameters])
        torch.testing.assert_close(parameters.gather(), flat + used, rtol=0, atol=0)
