"""Fingerprints, which tell whether a tensor has changed."""

import pytest
import torch

from horovod_dpsgd.algorithms.moving import INTEGER_DTYPES, ROW, fingerprint, fingerprints
from horovod_dpsgd.upgrade import summed_fingerprint

DTYPES = [torch.bool, torch.uint8, torch.bfloat16, torch.float32, torch.float64, torch.int64]


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("size", [7, 3 * ROW + 5, 8 * ROW])
def test_a_one_has_another_fingerprint_in_every_position(dtype, size):
    positions = {*range(0, size, ROW // 2), *range(7), *range(size - 7, size)}
    masks = [(torch.arange(size) == position).to(dtype) for position in positions]
    assert len(set((fingerprints(masks) % 2**31).tolist())) == len(masks)


@pytest.mark.parametrize("width", [4, ROW])
def test_changes_that_keep_the_sums_of_rows_and_columns_are_seen(width):
    eye = torch.eye(4, width)
    permuted = [eye[order] for order in ([0, 1, 2, 3], [1, 0, 2, 3], [3, 2, 1, 0], [1, 0, 3, 2], [2, 3, 0, 1])]
    assert len(set(map(fingerprint, [*permuted, -eye]))) == 6


@pytest.mark.parametrize("dtype", DTYPES)
def test_the_layout_in_memory_does_not_matter(dtype):
    t = (3 * torch.rand(2, 3, 4, 5)).floor().to(dtype)
    shifted = torch.cat([t.new_zeros(1), t.flatten()])[1:].view(t.shape)
    layouts = [t, t.contiguous(memory_format=torch.channels_last), shifted, torch.stack([t, t], -1)[..., 0]]
    assert len(set(map(fingerprint, layouts))) == 1
    assert fingerprint(t[0, 0, :1, 0]) == fingerprint(t[0, 0, 0, 0]) and fingerprint(t[:0]) == 0


def test_fingerprints_are_those_in_saved_states():
    large = torch.arange(2**20 + 3, dtype=torch.int32)
    assert [fingerprint(large[:5]), fingerprint(large)] == [1295097661878432182, 9121730688192863340]
    for t in (large.bfloat16(), large.to(torch.uint8)):
        assert summed_fingerprint(t) == int(t.view(INTEGER_DTYPES[t.itemsize]).sum(dtype=torch.int32))
