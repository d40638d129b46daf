"""An image classifier of your own, for the training program `cv`.

    mpirun -np 2 horovod-dpsgd train cv --recipe cifar10-cpu --synthetic --max-steps 20 --batch-size 64 \\
        --set model=examples/own_network.py:SmallConvNet --set model_options.width=8
"""

from torch import Tensor, nn


class SmallConvNet(nn.Module):
    """The program passes `classes` and `channels` as the data need them, and `width` from `model_options`."""

    def __init__(self, classes: int, channels: int, width: int = 32) -> None:
        super().__init__()
        self.features = nn.Sequential(downsample(channels, width), downsample(width, 2 * width))
        self.head = nn.Linear(2 * width, classes)

    def forward(self, images: Tensor) -> Tensor:
        return self.head(self.features(images).mean((2, 3)))


def downsample(inputs: int, outputs: int) -> nn.Module:
    convolution = nn.Conv2d(inputs, outputs, kernel_size=3, stride=2, padding=1, bias=False)
    return nn.Sequential(convolution, nn.BatchNorm2d(outputs), nn.ReLU())
