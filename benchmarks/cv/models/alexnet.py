"""A small AlexNet: Krizhevsky, Sutskever and Hinton 2012, ImageNet Classification with Deep CNNs (NeurIPS 25).

Five convolutions and three linear layers, without normalization, with a quarter of the channels of the one-column form
(Krizhevsky 2014, arXiv 1404.5997): 16, 48, 96, 64, 64, and 256 for the linear layers. This CIFAR form begins with a 5x5
convolution of stride 1, where ImageNet's has 11x11 and stride 4, and pools over 2x2.
"""

from functools import partial

from benchmarks.cv.models.plain import plain

# Output channels, kernel size, whether pooling follows
PLAN = [(16, 5, True), (48, 5, True), (96, 3, False), (64, 3, False), (64, 3, True)]

alexnet_plain = partial(plain, PLAN)
