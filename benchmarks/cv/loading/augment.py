"""Crop and flip images at random. Small images are augmented a whole batch at a time."""

import math
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn import functional as F

MIN_CROP = 0.08  # the smallest share of the area in a random crop of a large image, as is usual for ImageNet
ASPECT_RATIOS = (3 / 4, 4 / 3)
CROP_ATTEMPTS = 10


def random_box(height: int, width: int, min_crop: float) -> tuple[int, int, int, int]:
    """Return top, left, height and width of a crop, distributed as those of torchvision's RandomResizedCrop.

    That class calls PyTorch for every number, which takes an eighth as long as decoding an image of ImageNet.
    """
    narrowest, widest = ASPECT_RATIOS
    for size, shape, down, across in torch.rand(CROP_ATTEMPTS, 4).tolist():
        area = height * width * (min_crop + size * (1 - min_crop))
        ratio = narrowest * (widest / narrowest) ** shape
        rows = round(math.sqrt(area / ratio))
        columns = round(math.sqrt(area * ratio))
        if 0 < rows <= height and 0 < columns <= width:
            return int(down * (height - rows + 1)), int(across * (width - columns + 1)), rows, columns
    rows = min(height, round(width / narrowest))
    columns = min(width, round(height * widest))
    return (height - rows) // 2, (width - columns) // 2, rows, columns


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
        return " and ".join(shifts + (["random horizontal flips"] if self.flips else [])) or "none"

    def __call__(self, images: Tensor, seed: int) -> Tensor:
        """Return augmented copies of images [B, C, H, W] of any dtype. They depend on the images and `seed` alone."""
        generator = torch.Generator().manual_seed(seed)
        top, left = torch.randint(2 * self.padding + 1, (2, len(images)), generator=generator)
        mirrored = torch.randint(2, (len(images),), generator=generator).bool() & self.flips
        choices = (each.to(images.device, non_blocking=True) for each in (top, left, mirrored))
        return crop_and_flip(images, self.padding, *choices)


def crop_and_flip(images: Tensor, padding: int, top: Tensor, left: Tensor, mirrored: Tensor) -> Tensor:
    """Crop image b at (top[b], left[b]) of its padded form, and flip it if mirrored[b]. All three are [B]."""
    if not padding and images.is_cpu:  # there `where` is many times slower for bytes
        return torch.stack([image.flip(2) if flip else image for image, flip in zip(images, mirrored, strict=True)])
    if not padding:
        return torch.where(mirrored[:, None, None, None], images.flip(3), images)
    batch, channels, height, width = images.shape
    down = torch.arange(height, device=images.device)
    across = torch.arange(width, device=images.device)
    rows = top[:, None] + down
    columns = left[:, None] + torch.where(mirrored[:, None], across.flip(0), across)
    indices = (rows[:, :, None] * (width + 2 * padding) + columns[:, None, :]).view(batch, 1, height * width)
    padded = F.pad(images, [padding] * 4).flatten(2)
    # One gather takes a fifth of the time of indexing by image, channel, row and column.
    return padded.gather(2, indices.expand(-1, channels, -1)).view_as(images)
