"""What an exported image classifier needs besides its weights: its files, and the code that loads it."""

import math
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torch import nn

from benchmarks import lora, network_source
from benchmarks.cv import models
from benchmarks.cv.models import from_timm
from horovod_dpsgd.training.model_folder import CLASSES

PIXELS = "benchmarks.cv.pixels"
READ_IMAGE = """from PIL import Image, ImageOps
def read_image(path):
    image = ImageOps.exif_transpose(Image.open(path)).convert("RGBA")
    return Image.alpha_composite(Image.new("RGBA", image.size, "white"), image).convert("{mode}")"""


@dataclass(frozen=True)
class Preprocessing:
    """How a held-out image becomes the network's input.

    Attributes:
        size: Pixels per side of that input.
        stored_size: Pixels per side of the decoded image, which is then pooled or enlarged to `size`.
        mean, std: For each channel, of pixels in [0, 1].
        shorter_side: Images are resized to this (default: `stored_size`), and their center is cropped.
        deep_ranges: The `repr` of the `pixels.Ranges`, if there are gray images of more than 8 bits.
    """

    size: int
    stored_size: int
    mean: tuple[float, ...]
    std: tuple[float, ...]
    shorter_side: int | None = None
    deep_ranges: str = ""

    def code(self) -> str:
        """Return code that defines `read_image` and `transform`."""
        steps = [f"v2.Resize({self.shorter_side or self.stored_size})", f"v2.CenterCrop({self.stored_size})"]
        steps += ["v2.ToImage()", "v2.ToDtype(torch.float32, scale=True)"]
        if self.size < self.stored_size:
            steps.append(f"torch.nn.AvgPool2d({self.stored_size // self.size})")
        elif self.size > self.stored_size:
            steps.append(f"v2.Resize({self.size}, antialias=False)")
        steps.append(f"v2.Normalize({list(self.mean)}, {list(self.std)})")
        reading = READ_IMAGE.format(mode="L" if len(self.mean) == 1 else "RGB")
        if self.deep_ranges:  # Pillow would clip them to 8 bits
            reading = network_source.import_code(PIXELS, "Range", "Ranges", "read_image as read_deep_image")
            reading += f"\ndef read_image(path):\n    return read_deep_image(path, {self.deep_ranges})"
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


@dataclass(frozen=True)
class ImageExport:
    """Implements `save_config` and `loading_code` of the image tasks. arguments: those of `models.make`."""

    arguments: dict[str, Any]
    preprocessing: Preprocessing
    class_names: tuple[str, ...] = ()

    def save_config(self, model: nn.Module, folder: Path) -> dict[str, str]:
        spec = models.specify(**self.arguments)
        if self.preprocessing.deep_ranges:
            network_source.write(PIXELS, folder)
        if spec.lora_rank:
            # Runs of earlier versions froze one of two new output layers, and gave it an adapter
            head = {f"{name}.{key}" for name in from_timm.classifiers(model) for key in ("weight", "bias")}
            return lora.save_config(model, folder, new=head)
        if spec.name.startswith(from_timm.PREFIX):
            from_timm.save_config(spec, self.preprocessing.for_timm(), self.class_names, folder)
        elif build := models.own_builder(spec):
            network_source.write(getattr(build, "func", build).__module__, folder)
        return {key: key for key in model.state_dict()}

    def loading_code(self, model: nn.Module, single_file: bool) -> str:
        lines = [models.loading_code(models.specify(**self.arguments), model, single_file), "model.eval()"]
        if self.class_names:
            lines += ["import json", f'with open(f"{{folder}}/{CLASSES}") as file:']
            lines.append("    classes = json.load(file)  # the name of each output")
        return "\n".join([*lines, self.preprocessing.code()])
