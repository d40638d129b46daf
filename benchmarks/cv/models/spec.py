"""The description of an image model, from which it is built or exported."""

from typing import Any, NamedTuple

from benchmarks.common.lora import PeftOptions
from benchmarks.cv.models.layers import Shape


class Spec(NamedTuple):
    """The arguments of `models.make`.

    Attributes:
        options: Those that go to the model's own function.
    """

    name: str
    shape: Shape
    options: dict[str, Any]
    pretrained: bool
    lora_rank: int
    lora_options: PeftOptions
