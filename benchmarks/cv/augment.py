"""Random crops and flips of small images, a whole batch at a time."""

from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn import functional as F


@dataclass(frozen=True)
class CropAndFlip:
    """Pad each image with `padding` black pixels, crop it back to its size at a random place, and flip half of them.

    `flips` turns the horizontal flips on. Padding 4 is the usual augmentation of CIFAR (He et al. 2016, Section 4.2).
    torchvision's RandomCrop(32, padding=4) and RandomHorizontalFlip() do the same to single images. Apply it before
    normalization, while black is still 0.
    """

    padding: int
    flips: bool

    def __str__(self) -> str:
        shifts = [f"random shifts of up to {self.padding} pixels"] if self.padding else []
        return " and ".join(shifts + (["random horizontal flips"] if self.flips else []))

    def __call__(self, images: Tensor, seed: int) -> Tensor:
        """Return augmented copies of images [B, C, H, W] of any dtype. They depend on the images and `seed` alone."""
        generator = torch.Generator().manual_seed(seed)
        top, left = torch.randint(2 * self.padding + 1, (2, len(images)), generator=generator)
        mirrored = torch.randint(2, (len(images),), generator=generator).bool() & self.flips
        return crop_and_flip(images, self.padding, top, left, mirrored)


def crop_and_flip(images: Tensor, padding: int, top: Tensor, left: Tensor, mirrored: Tensor) -> Tensor:
    """Crop image b at (top[b], left[b]) of its padded form, and flip it if mirrored[b]. All three are [B]."""
    batch, channels, height, width = images.shape
    rows = top[:, None] + torch.arange(height)
    columns = left[:, None] + torch.where(mirrored[:, None], torch.arange(width - 1, -1, -1), torch.arange(width))
    indices = (rows[:, :, None] * (width + 2 * padding) + columns[:, None, :]).view(batch, 1, height * width)
    padded = F.pad(images, [padding] * 4).flatten(2)
    # One gather takes a fifth of the time of indexing by image, channel, row and column.
    return padded.gather(2, indices.expand(-1, channels, -1)).view_as(images)
