import sys

from torch import nn

sys.path.append("settings")
from sizes import WIDTH


def make(classes):
    return nn.Sequential(nn.Flatten(), nn.Linear(192, WIDTH), nn.Linear(WIDTH, classes))
