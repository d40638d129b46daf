import config
from torch import nn

from models.config import WIDTH as OWN_WIDTH

WIDTH = OWN_WIDTH + config.WIDTH


def make(classes):
    return nn.Sequential(nn.Flatten(), nn.Linear(192, WIDTH), nn.Linear(WIDTH, classes))
