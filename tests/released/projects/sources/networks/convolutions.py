from dataclasses import dataclass

from torch import nn


@dataclass
class Config:
    classes: int
    channels: int
    image_size: int
    width: int = 2


class Net(nn.Sequential):
    def __init__(self, **options):
        config = Config(**options)
        features = [nn.Conv2d(config.channels, config.width, 3), nn.BatchNorm2d(config.width), nn.Tanh()]
        super().__init__(*features, nn.Flatten(), nn.LazyLinear(config.classes))
