from torch import nn

try:
    from .widths import WIDTH
except ImportError:
    from widths import WIDTH


def make(classes):
    return nn.Sequential(nn.Flatten(), nn.Linear(192, WIDTH), nn.Linear(WIDTH, classes))
