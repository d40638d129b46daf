"""Make the view of an image file that a network gets: a random crop in training, and the center otherwise."""

import io
import math
from pathlib import Path

import torch
from PIL import Image
from torch import Tensor
from torch.nn import functional as F
from torchvision.transforms import v2

from benchmarks.cv.loading import pixels
from benchmarks.cv.loading.augment import ASPECT_RATIOS, MIN_CROP, random_box
from benchmarks.cv.loading.photo_cache import PhotoCache
from benchmarks.cv.loading.preprocessing import CenterCrop

MIN_CACHED_PIXELS = 10**6  # smaller images decode quickly, and copies of all of ImageNet would fill a disk
LOSSY_FORMATS = ("JPEG", "MPO", "WEBP", "AVIF")
JPEG_QUALITY = 92


class Views:
    """Makes views uint8 [3, size, size] with torchvision's transforms. A damaged file raises DataError.

    Args:
        min_crop: The smallest share of the area that a random crop has.
        flips: Mirror half of these crops.
    """

    def __init__(self, center: CenterCrop, min_crop: float = MIN_CROP, flips: bool = True) -> None:
        self.center = center
        self.min_crop = min_crop
        self.flips = flips
        self.size = center.size
        self.ranges = center.ranges
        self.warnings: set[str] = set()

    def __str__(self) -> str:
        crops = f"random crops of {100 * self.min_crop:g} to 100 % of the area"
        return f"{crops} and random horizontal flips" if self.flips else crops

    def for_evaluation(self, path: Path) -> Tensor:
        return self.center(path)

    def for_training(self, path: Path) -> Tensor:
        """Return a random view, drawn from PyTorch's global generator."""
        crop = self._random_crop(path)
        return crop.flip(2) if torch.rand(1) < 0.5 and self.flips else crop

    def _random_crop(self, path: Path) -> Tensor:
        transform = v2.RandomResizedCrop(self.size, (self.min_crop, 1), ASPECT_RATIOS)
        return v2.functional.pil_to_tensor(transform(pixels.read_image(path, self.ranges)))


class ReducedViews(Views):
    """Makes such views from no more pixels than they need, and caches what it needs of large photos."""

    def __init__(self, center: CenterCrop, min_crop: float = MIN_CROP, flips: bool = True) -> None:
        super().__init__(center, min_crop, flips)
        self.cache = PhotoCache()
        self.warnings = self.cache.warnings
        self._needed_area = self.size**2 / min_crop  # at which the smallest crop has as many pixels as the view

    def for_evaluation(self, path: Path) -> Tensor:
        with pixels.opened(path) as image:
            if not _is_oversized(image, self.center.shorter_side**2):
                return self.center.of(image)
            view = self.cache.get(path, self.center, lambda: self.center.of(image).numpy().tobytes())
        return torch.frombuffer(bytearray(view), dtype=torch.uint8).view(3, self.size, self.size)

    def _random_crop(self, path: Path) -> Tensor:
        with pixels.opened(path) as image:
            if not _is_oversized(image, self._needed_area):
                return self._crop_of(image)
            # Even the first view is of the copy, so that results do not depend on what the cache holds
            copy = self.cache.get(path, (self._needed_area, self.ranges), lambda: self._reduced(image))
        return self._crop_of(Image.open(io.BytesIO(copy)))

    def _crop_of(self, image: Image.Image) -> Tensor:
        """Choose the crop before decoding, because a large crop can do with a lower resolution."""
        full_width, full_height = pixels.upright_size(image)
        top, left, height, width = random_box(full_height, full_width, self.min_crop)
        rgb = pixels.decoded(image, self.ranges, math.ceil(min(image.size) * self.size / min(height, width)))
        x = rgb.width / full_width
        y = rgb.height / full_height
        # Pillow's own rounding of halves differs between its releases
        box = round(left * x), round(top * y), round((left + width) * x), round((top + height) * y)
        return _resized(rgb.crop(box), self.size, self.size)

    def _reduced(self, image: Image.Image) -> bytes:
        """Return an image file of about the needed area. It is lossless if the original is."""
        shorter_side = math.ceil(min(image.size) * math.sqrt(self._needed_area / math.prod(image.size)))
        rgb = pixels.decoded(image, self.ranges, shorter_side)
        factor = min(rgb.size) // shorter_side
        if factor > 1:
            rgb = rgb.reduce(factor)
        scale = shorter_side / min(rgb.size)
        if scale < 0.85:  # resizing by less would blur, and save little
            resized = _resized(rgb, round(scale * rgb.height), round(scale * rgb.width), "bicubic")
            rgb = v2.functional.to_pil_image(resized)
        rgb.info = {}
        file = io.BytesIO()
        rgb.save(file, "JPEG" if image.format in LOSSY_FORMATS else "PPM", quality=JPEG_QUALITY)
        return file.getvalue()


def _is_oversized(image: Image.Image, needed_area: float) -> bool:
    return math.prod(image.size) > max(2 * needed_area, MIN_CACHED_PIXELS)


def _resized(image: Image.Image, height: int, width: int, mode: str = "bilinear") -> Tensor:
    """Return an RGB image as uint8 [3, height, width]. PyTorch has Pillow's filters, but with vector instructions."""
    # Pillow keeps four bytes for each pixel, so this layout needs no conversion
    stored = torch.frombuffer(bytearray(image.tobytes("raw", "RGBX")), dtype=torch.uint8)
    batch = stored.view(1, image.height, image.width, 4).permute(0, 3, 1, 2)
    resized = F.interpolate(batch, (height, width), mode=mode, antialias=True)
    return torch.from_numpy(resized.numpy()[0, :3].copy())  # NumPy transposes bytes faster
