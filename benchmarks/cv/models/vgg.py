"""VGG: Simonyan and Zisserman 2014, Very Deep Convolutional Networks (arXiv 1409.1556), in two CIFAR forms.

`vgg_norm` has BatchNorm after every convolution (which keeps its bias), and a single linear layer as classifier.

`vgg_plain` keeps the properties that make the paper's VGG11 hard to train at large learning rates: no BatchNorm, and
three linear layers. It has a quarter of the width (convolutions of 16 to 128 channels, linear layers of 256), to run on
a CPU; width 4 gives the full width.
"""

from collections.abc import Callable
from functools import partial

from torch import nn

from benchmarks.cv.models.layers import Shape, network, pooled_head
from benchmarks.cv.models.plain import Plan, convolutions, plain

CHANNELS = (64, 128, 256, 512, 512)
# Convolutions before each of the five pooling layers, by depth: columns A, D and E of Table 1
COUNTS = {11: (1, 1, 2, 2, 2), 16: (2, 2, 3, 3, 3), 19: (2, 2, 4, 4, 4)}
NARROWER = 4


def vgg_norm(depth: int, shape: Shape) -> nn.Module:
    body = convolutions(_plan(depth, 1), shape, batch_norm=True)
    return network(body=body, head=pooled_head(shape.scaled(CHANNELS[-1]), shape.classes))


def vgg_plain(depth: int) -> Callable[..., nn.Module]:
    return partial(plain, _plan(depth, NARROWER))


def _plan(depth: int, narrower: int) -> Plan:
    stages = zip(COUNTS[depth], CHANNELS, strict=True)
    return [(channels // narrower, 3, place == count - 1) for count, channels in stages for place in range(count)]
