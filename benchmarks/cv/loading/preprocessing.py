"""Turn an image into a network's input outside training: in an evaluation, in `predict`, and in an export."""

from __future__ import annotations

import json
import math
from dataclasses import asdict, dataclass
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import torch
from PIL import Image
from torch import Tensor
from torch.nn import functional as F

from benchmarks.common import network_source
from benchmarks.cv.loading.pixels import USUAL, Range, Ranges, decoded, opened
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system.files import write_json

FILE = "preprocessing.json"
PIXELS = "benchmarks.cv.loading.pixels"
READ_IMAGE = """from PIL import Image, ImageOps
def read_image(path):
    image = Image.open(path){draft}
    image = ImageOps.exif_transpose(image).convert("RGBA")
    return Image.alpha_composite(Image.new("RGBA", image.size, "white"), image).convert("{mode}")"""
DRAFT = "\n    image.draft(None, ({0}, {0}))  # decodes a large JPEG at a reduced size"


def shorter_side(size: int) -> int:
    """Return to what a held-out image is resized before its center is cropped: ImageNet's usual 256 for size 224."""
    return round(size * 256 / 224)


def draft_side(shorter_side: int) -> int:
    """Return down to which size a JPEG may be reduced in decoding, so that it hardly shows after resizing."""
    return 2 * shorter_side


class CenterCrop(NamedTuple):
    """Resizes an image to `shorter_side`, and returns its center as uint8 [C, size, size]. See `Preprocessing`."""

    size: int
    shorter_side: int
    ranges: Ranges = USUAL
    draft_side: int | None = None
    is_gray: bool = False

    def __call__(self, path: Path) -> Tensor:
        """Raises DataError if the file is damaged."""
        with opened(path) as image:
            return self.of(image)

    def of(self, image: Image.Image) -> Tensor:
        """The same for an `opened` image."""
        from torchvision.transforms.v2.functional import center_crop, pil_to_tensor, resize  # takes seconds

        image = decoded(image, self.ranges, self.draft_side)
        image = image.convert("L") if self.is_gray else image
        return pil_to_tensor(center_crop(resize(image, [self.shorter_side]), [self.size]))


@dataclass(frozen=True)
class Preprocessing:
    """How a held-out image becomes the network's input.

    Attributes:
        size: Pixels per side of that input.
        stored_size: Pixels per side of the decoded image, which is then pooled or enlarged to `size`.
        mean, std: For each channel, of pixels in [0, 1].
        shorter_side: Images are resized to this (default: `stored_size`), and their center is cropped.
        ranges: The levels of black and white in gray images of more than 8 bits.
        draft_side: Large JPEGs are decoded at a reduced size, but at least at this one. By default they are not.
    """

    size: int
    stored_size: int
    mean: tuple[float, ...]
    std: tuple[float, ...]
    shorter_side: int | None = None
    ranges: Ranges = USUAL
    draft_side: int | None = None

    def write(self, folder: Path) -> None:
        write_json(folder / FILE, asdict(self))
        if self.ranges != USUAL:
            network_source.write(PIXELS, folder)

    @classmethod
    def read(cls, path: Path) -> Preprocessing:
        try:
            keys = json.loads(path.read_text())
            ranges = Ranges(*(levels and Range(*levels) for levels in keys["ranges"]))
            return cls(**keys | {"mean": tuple(keys["mean"]), "std": tuple(keys["std"]), "ranges": ranges})
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise DataError(f"cannot read {path}: {error!r}") from error

    def pixels(self, path: Path) -> Tensor:
        """Return an image of any size as uint8 [C, stored_size, stored_size]. Raises DataError if it is damaged."""
        resized = self.shorter_side or self.stored_size
        return CenterCrop(self.stored_size, resized, self.ranges, self.draft_side, len(self.mean) == 1)(path)

    def normalized(self, images: Tensor, channels_last: bool = False) -> Tensor:
        """Convert uint8 pixels to float32 of about mean 0 and variance 1, in the network's image size."""
        layout = torch.channels_last if channels_last else torch.contiguous_format
        pixels = images.to(torch.float32, memory_format=layout)
        if self.size < self.stored_size:
            pixels = F.avg_pool2d(pixels, self.stored_size // self.size)
        elif self.size > self.stored_size:
            pixels = F.interpolate(pixels, self.size, mode="bilinear")
        return pixels.sub_(_in_pixel_levels(self.mean, images.device)).div_(_in_pixel_levels(self.std, images.device))

    def code(self) -> str:
        """Return code that defines `read_image` and `transform`."""
        steps = [f"v2.Resize({self.shorter_side or self.stored_size})", f"v2.CenterCrop({self.stored_size})"]
        steps += ["v2.ToImage()", "v2.ToDtype(torch.float32, scale=True)"]
        if self.size < self.stored_size:
            steps.append(f"torch.nn.AvgPool2d({self.stored_size // self.size})")
        elif self.size > self.stored_size:
            steps.append(f"v2.Resize({self.size}, antialias=False)")
        steps.append(f"v2.Normalize({list(self.mean)}, {list(self.std)})")
        draft = DRAFT.format(self.draft_side) if self.draft_side else ""
        reading = READ_IMAGE.format(draft=draft, mode="L" if len(self.mean) == 1 else "RGB")
        if self.ranges != USUAL:  # Pillow would clip them to 8 bits
            reading = network_source.import_code(PIXELS, "Range", "Ranges", "read_image as read_deep_image")
            reading += f"\ndef read_image(path):\n    return read_deep_image(path, {self.ranges!r}, {self.draft_side})"
        return (
            f"{reading}\nimport torch\nfrom torchvision.transforms import v2\n"
            + "transform = v2.Compose([\n"
            + "".join(f"    {step},\n" for step in steps)
            + "])\n# logits = model(transform(read_image(PATH))[None]), for an image of any size"
        )

    def for_timm(self) -> dict[str, Any]:
        """Return the keys of a `pretrained_cfg` from which `timm.data.create_transform` makes the same transform."""
        resized = self.shorter_side or self.size
        crop_pct = self.size / resized
        if math.floor(self.size / crop_pct) < resized:  # timm rounds down
            crop_pct = math.nextafter(crop_pct, 0)
        view = {"interpolation": "bilinear", "crop_pct": crop_pct, "crop_mode": "center"}
        return view | {"input_size": [len(self.mean), self.size, self.size], "mean": self.mean, "std": self.std}


@cache
def _in_pixel_levels(values: tuple[float, ...], device: torch.device) -> Tensor:
    return torch.tensor(values).mul(255)[:, None, None].to(device)
