"""Convert images of any format to what the networks take: RGB with 8 bits a channel.

Images are rotated by their EXIF orientation tag. Transparent pixels become white.

"Deep" images are gray ones of more than 8 bits. Their files do not say which pixel values are black and white: a 12-bit
camera writes 0 to 4095 into 16-bit files, and floats may end at 1 or at 255. So one range is determined for a whole
data set. A range for each image would make light and dark images look alike.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import NamedTuple

import numpy as np
from PIL import ExifTags, Image, ImageCms, ImageOps, JpegImagePlugin, PngImagePlugin

from horovod_dpsgd.errors import DataError

# Exceptions that Pillow raises for damaged files and unknown formats
UNREADABLE = (
    OSError, ValueError, SyntaxError, EOFError, LookupError, ArithmeticError, TypeError, AttributeError, RuntimeError,
    AssertionError, struct.error, Image.DecompressionBombError,
)  # fmt: skip
DEEP = ("I", "F", "I;16", "I;16L", "I;16B", "I;16N")
TRANSPARENT = ("RGBA", "LA", "PA", "RGBa")
PHOTOMETRIC = 262  # a tag of TIFFs
WHITE_IS_ZERO = 0  # its value in those that are stored as negatives
SIDEWAYS = (5, 6, 7, 8)  # the EXIF orientations that swap width and height
DEPTHS = (1, 8, 10, 12, 14, 16, 24, 31, 32)  # bits a pixel that cameras and tools use

# Notes and color profiles in a PNG may exceed Pillow's 1 MB, those of microscopes for example: allow them its 64 MB
PngImagePlugin.MAX_TEXT_CHUNK = PngImagePlugin.MAX_TEXT_MEMORY


class Range(NamedTuple):
    """The pixel values of black and white."""

    black: float
    white: float

    @classmethod
    def of(cls, lowest: float, highest: float) -> Range:
        """Return the narrowest common range that holds the pixel values `lowest` to `highest`.

        The common ranges are 0 to 2^bits - 1, for the bits in `DEPTHS`, and if there are negative values the same range
        extended symmetrically below 0. Floats may lie slightly outside, as resizing leaves them.
        """
        furthest = round(max(highest, -lowest))
        white = next((2**bits - 1 for bits in DEPTHS if furthest < 2**bits), furthest)
        return cls(-white if round(lowest) < 0 else 0, white)


class Ranges(NamedTuple):
    """The ranges of a data set's deep images, by pixel type. None: the default, `INTEGERS` or `FLOATS`."""

    integers: Range | None = None
    floats: Range | None = None

    def __str__(self) -> str:
        known = (f"{ends.black:g} and {ends.white:g} ({kind})" for kind, ends in self._asdict().items() if ends)
        return f"black and white in gray images of more than 8 bits are assumed to be {', '.join(known)}"


USUAL = Ranges()
INTEGERS = Range(0, 2**16 - 1)
FLOATS = Range(0, 1)


def read_image(path: Path, ranges: Ranges = USUAL, draft_side: int | None = None) -> Image.Image:
    """Return the image as `decoded` does. Raises DataError, with its path, if it cannot be decoded completely."""
    with opened(path) as image:
        return decoded(image, ranges, draft_side)


def decoded(image: Image.Image, ranges: Ranges, draft_side: int | None) -> Image.Image:
    """Return an `opened` image upright and in RGB.

    Args:
        draft_side: Decode a JPEG at 1/2, 1/4 or 1/8 of its size, which is faster, if both sides keep this many pixels.
    """
    if draft_side:
        image.draft(None, (draft_side, draft_side))
    image.load()
    with suppress(*UNREADABLE):  # only the tag is damaged: the pixels have been decoded
        ImageOps.exif_transpose(image, in_place=True)
    return _rgb(image, ranges)


def upright_size(image: Image.Image) -> tuple[int, int]:
    """Return the width and height of an `opened` image after its rotation. A JPEG is not decoded for that."""
    if not isinstance(image, JpegImagePlugin.JpegImageFile):
        image.load()  # this rotates a TIFF, and a PNG's tag may follow its pixels
    with suppress(*UNREADABLE):  # `decoded` ignores a damaged tag too
        if image.getexif().get(ExifTags.Base.Orientation) in SIDEWAYS:
            return image.height, image.width
    return image.size


def deep_pixels(path: Path) -> np.ndarray | None:
    """Return the pixels of a deep image, and None for any other image. Raises DataError, with its path, if it cannot be
    decoded completely."""
    with opened(path) as image:
        image.draft(None, (1, 1))  # a JPEG is decoded faster at a reduced size
        image.load()
        return np.asarray(image) if image.mode in DEEP else None


def ranges_of(images: Iterable[np.ndarray]) -> Ranges:
    """Return the narrowest common ranges that hold the pixels of these deep images."""
    ends: dict[str, tuple[float, float]] = {}
    for pixels in images:
        finite = pixels[np.isfinite(pixels)]
        if finite.size:
            kind = "floats" if pixels.dtype.kind == "f" else "integers"
            lowest, highest = ends.get(kind, (0.0, 0.0))
            ends[kind] = min(lowest, float(finite.min())), max(highest, float(finite.max()))
    return Ranges(**{kind: Range.of(*both) for kind, both in ends.items()})


@contextmanager
def opened(path: Path) -> Iterator[Image.Image]:
    """Read an image's header. Raises DataError, with its path, if that fails, or decoding it in the block."""
    try:
        with Image.open(path) as image:
            image.filename = ""  # else Pillow 12 maps the file, and scrambles gray and RGBA TIFFs that it rotates
            yield image
    except UNREADABLE as error:
        why = getattr(error, "strerror", None) or str(error) or type(error).__name__
        raise DataError(f"image {path} cannot be decoded ({why})") from error


def _rgb(image: Image.Image, ranges: Ranges) -> Image.Image:
    if image.mode in DEEP:
        gray = _scaled(np.asarray(image), ranges)
        negative = getattr(image, "tag_v2", {}).get(PHOTOMETRIC) == WHITE_IS_ZERO  # Pillow inverts those of 8 bits only
        return (ImageOps.invert(gray) if negative else gray).convert("RGB")
    if image.mode == "LAB":
        return ImageCms.applyTransform(image, _lab_to_srgb()) or image  # never None here: that is for inPlace=True
    if image.mode in TRANSPARENT or "transparency" in image.info:
        image = image.convert("RGBA")
        return Image.alpha_composite(Image.new("RGBA", image.size, "white"), image).convert("RGB")
    return image if image.mode == "RGB" else image.convert("RGB")


def _scaled(pixels: np.ndarray, ranges: Ranges) -> Image.Image:
    black, white = (ranges.floats or FLOATS) if pixels.dtype.kind == "f" else (ranges.integers or INTEGERS)
    levels = 255 * ((np.nan_to_num(pixels.astype(np.float64)) - black) / (white - black))
    return Image.fromarray(levels.round().clip(0, 255).astype(np.uint8))


@cache
def _lab_to_srgb() -> ImageCms.ImageCmsTransform:
    return ImageCms.buildTransform(ImageCms.createProfile("LAB"), ImageCms.createProfile("sRGB"), "LAB", "RGB")
