from torch import nn

print("project: executed")
try:
    from .config import WIDTH
except ImportError:
    WIDTH = 2


def make(classes):
    return nn.Sequential(nn.Flatten(), nn.Linear(192, WIDTH), nn.Linear(WIDTH, classes))
