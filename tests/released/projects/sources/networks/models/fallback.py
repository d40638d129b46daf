import config
from torch import nn

try:
    from .growth import FACTOR
except ImportError:
    from growth import FACTOR

WIDTH = FACTOR * config.WIDTH


def make(classes):
    return nn.Sequential(nn.Flatten(), nn.Linear(192, WIDTH), nn.Linear(WIDTH, classes))
