"""Train an image classifier with one of the distributed algorithms.

    mpirun -np 5 --oversubscribe python benchmarks/cv/train.py --algo dpsgd
    horovodrun -np 16 -H host1:8,host2:8 python benchmarks/cv/train.py --algo dpsgd

    mpirun -np 16 --oversubscribe python benchmarks/cv/train.py --recipe cifar10-cpu --data-dir DIR

With no recipe, a small network learns MNIST. `--recipe mnist` is the paper's experiment (Section 2.2).
The layouts of DIR: docs/data.md.

Tasks (--set task=NAME):
    folder (your own images), mnist, mnist-images, fashion-mnist, idx (MNIST's file format), cifar10, imagenet

Models (--set model=NAME):
    timm/NAME or torchvision/NAME, whose weights --set model_options.pretrained=true loads;
    for large images: alexnet, vgg11, vgg11-bn, resnet50, resnext50, densenet161;
    for small images: mlp, resnet18, senet18, vgg19, densenet121, googlenet, mobilenet, mobilenetv2,
    efficientnet-b0, efficientnet-b0-2019, shufflenet-g2, shufflenet-g3, resnext29-2x64d, resnext29-32x4d,
    vgg11-plain, vgg16-plain, alexnet-plain;
    your own: FILE.py:NAME (docs/own-models.md)
"""

import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parents[1]))  # so that the script runs from a clone, without an installation

from benchmarks.common import early  # noqa: E402

if __name__ == "__main__":
    # PyTorch takes seconds to import, so --help and mistyped options are answered before the imports below.
    early.check_arguments(__doc__, "mnist-default", "train", images=True, recipes=HERE / "recipes")

    from benchmarks.cv.tasks import TASKS
    from horovod_dpsgd.job.groups import openmpi
    from horovod_dpsgd.training import main

    openmpi.use_large_fragments()
    main(__doc__, TASKS, HERE / "recipes", default_recipe="mnist-default")
