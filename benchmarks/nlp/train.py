"""Language: train one model with one algorithm.

    mpirun -np 16 --oversubscribe python benchmarks/nlp/train.py --recipe novels-cpu --algo dpsgd --data-dir DIR
    horovodrun -np 16 -H host1:8,host2:8 python benchmarks/nlp/train.py --algo dpsgd --data-dir DIR

With no recipe, the paper's transformer on WikiText-103 (Section 4.5). The layouts of DIR: benchmarks/nlp/corpora.py.
Tokenize large texts first, with benchmarks/nlp/prepare.py.
"""

import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parents[1]))

from benchmarks import early  # noqa: E402

if __name__ == "__main__":
    early.check_arguments(__doc__, "wikitext103", "text")

    from benchmarks.nlp.tasks import TASKS
    from horovod_dpsgd.training import main

    main(__doc__, TASKS, HERE / "recipes", default_recipe="wikitext103")
