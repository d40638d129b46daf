from torch import nn

from .config import WIDTH


def make(num_classes):
    return nn.Sequential(nn.Flatten(), nn.Linear(192, WIDTH), nn.Linear(WIDTH, num_classes))
