"""Train a language model or a text classifier with one of the distributed algorithms.

    mpirun -np 16 --oversubscribe python benchmarks/nlp/train.py --recipe novels-cpu --algo dpsgd --data-dir DIR
    horovodrun -np 16 -H host1:8,host2:8 python benchmarks/nlp/train.py --algo dpsgd --data-dir DIR

With no recipe, the paper's transformer on WikiText-103 (Section 4.5). The layouts of DIR: docs/text.md.
Tokenize large texts first, with benchmarks/nlp/prepare.py.

Tasks (--set task=NAME):
    text (your own), wikitext103, novels, chat (conversations), passages (text classification)

Models (--set model=NAME):
    transformer (the paper's), gpt2, or hf:NAME_OR_FOLDER, whose weights --set model_options.pretrained=true loads;
    your own: FILE.py:NAME (docs/own-models.md)
"""

import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parents[1]))  # so that the script runs from a clone, without an installation

from benchmarks.common import early  # noqa: E402

if __name__ == "__main__":
    # PyTorch takes seconds to import, so --help and mistyped options are answered before the imports below.
    early.check_arguments(__doc__, "wikitext103", "text", recipes=HERE / "recipes")

    from benchmarks.nlp.tasks import TASKS
    from horovod_dpsgd.job.groups import openmpi
    from horovod_dpsgd.training import main

    openmpi.use_large_fragments()
    main(__doc__, TASKS, HERE / "recipes", default_recipe="wikitext103")
