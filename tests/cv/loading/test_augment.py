"""Random crops and flips agree with torchvision's."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torchvision.transforms import v2

from benchmarks.cv.loading.augment import CropAndFlip, crop_and_flip, random_box

RNG = np.random.default_rng(0)


def reference_crop(image: torch.Tensor, padding: int, top: int, left: int, mirrored: bool) -> torch.Tensor:
    height, width = image.shape[-2:]
    cropped = v2.functional.crop(v2.functional.pad(image, [padding] * 4), top, left, height, width)
    return v2.functional.horizontal_flip(cropped) if mirrored else cropped


@pytest.mark.parametrize("shape", [(3, 32, 32), (1, 28, 28), (3, 5, 9)])
@pytest.mark.parametrize("padding", [0, 4])
def test_crop_and_flip_is_torchvisions(shape, padding):
    images = torch.from_numpy(RNG.integers(0, 256, (40, *shape), np.uint8))
    top, left = torch.randint(2 * padding + 1, (2, 40))
    mirrored = torch.randint(2, (40,)).bool()
    ours = crop_and_flip(images, padding, top, left, mirrored)
    places = zip(images, top.tolist(), left.tolist(), mirrored.tolist(), strict=True)
    assert torch.equal(ours, torch.stack([reference_crop(image, padding, *place) for image, *place in places]))


@pytest.mark.parametrize(("height", "width", "min_crop"), [(375, 500, 0.08), (500, 300, 0.5), (200, 900, 0.08)])
def test_boxes_are_distributed_as_torchvisions(height, width, min_crop):
    torch.manual_seed(0)
    arguments = torch.empty(0, height, width), (min_crop, 1), (3 / 4, 4 / 3)
    theirs = np.array([v2.RandomResizedCrop.get_params(*arguments) for _ in range(600)])
    ours = np.array([random_box(height, width, min_crop) for _ in range(6000)])
    assert (ours >= 0).all() and (ours[:, :2] + ours[:, 2:] <= (height, width)).all()
    for quartile in np.quantile(ours, [0.25, 0.5, 0.75], axis=0):
        np.testing.assert_allclose((theirs <= quartile).mean(0), (ours <= quartile).mean(0), atol=0.06)


def test_places_and_flips_are_drawn_evenly():
    """The pixels of a ramp show how it was cropped and flipped. All 9 x 9 x 2 = 162 cases must be equally frequent."""
    ramp = (torch.arange(16)[:, None] * 16 + torch.arange(16)).to(torch.uint8)
    many = CropAndFlip(4, True)(ramp.expand(16_200, 1, 16, 16), seed=5)[:, 0, 6:10, 6:10]
    counts = many.flatten(1).unique(dim=0, return_counts=True)[1]
    assert len(counts) == 162
    assert ((counts - 100) ** 2 / 100).sum() < 220  # chi-squared, 161 degrees of freedom: 1 in 700 is above
    kept = CropAndFlip(0, False)(ramp.expand(10, 1, 16, 16), seed=5)
    assert torch.equal(kept, ramp.expand(10, 1, 16, 16))
