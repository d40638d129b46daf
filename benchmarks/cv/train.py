"""Computer vision: train one model with one algorithm.

    mpirun -np 5 --oversubscribe python benchmarks/cv/train.py --algo dpsgd
    horovodrun -np 16 -H host1:8,host2:8 python benchmarks/cv/train.py --algo dpsgd

    mpirun -np 16 --oversubscribe python benchmarks/cv/train.py --recipe cifar10-cpu --data-dir DIR

With no recipe, the paper's MNIST task (Section 2.2). The layouts of DIR: benchmarks/cv/datasets.py.
"""

import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parents[1]))

from benchmarks import early  # noqa: E402

if __name__ == "__main__":
    early.check_arguments(__doc__, "mnist", "train", images=True)

    from benchmarks.cv.tasks import TASKS
    from horovod_dpsgd.training import main

    main(__doc__, TASKS, HERE / "recipes", default_recipe="mnist")
