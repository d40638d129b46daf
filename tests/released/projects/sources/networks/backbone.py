from functools import cache

from torch import nn


@cache
def backbone():
    return nn.Sequential(nn.Flatten(), nn.Linear(192, 6))


def make(classes):
    backbone().append(nn.Tanh())
    print(f"project: the backbone has {len(backbone())} layers")
    return nn.Sequential(backbone(), nn.Linear(6, classes))
