"""Fine-tune Whisper, or train an acoustic model, with one of the distributed algorithms.

    mpirun -np 2 python benchmarks/asr/train.py --recipe fine-tune-whisper --data-dir RECORDINGS
    mpirun -np 16 --oversubscribe python benchmarks/asr/train.py --recipe speech-cpu --algo dpsgd --data-dir PREPARED
    horovodrun -np 16 -H host1:8,host2:8 python benchmarks/asr/train.py --recipe swb300 --algo dpsgd --data-dir PREPARED

PREPARED is made by benchmarks/asr/prepare.py. With no recipe, speech-cpu.

Tasks (--set task=NAME):
    whisper (recordings and transcripts), speech (any prepared corpus), swb300, swb2000

Models (--set model=NAME):
    hf:NAME_OR_FOLDER, a Whisper (docs/whisper.md);
    bilstm, whose size is set by model_options.layers, cells and bottleneck;
    your own: FILE.py:NAME (docs/own-models.md)
"""

import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parents[1]))  # so that the script runs from a clone, without an installation

from benchmarks.common import early  # noqa: E402

if __name__ == "__main__":
    # PyTorch takes seconds to import, so --help and mistyped options are answered before the imports below.
    early.check_arguments(__doc__, "speech-cpu", "train", "asr", recipes=HERE / "recipes")

    from benchmarks.asr.tasks import TASKS
    from horovod_dpsgd.job.groups import openmpi
    from horovod_dpsgd.training import main

    openmpi.use_large_fragments()
    main(__doc__, TASKS, HERE / "recipes", default_recipe="speech-cpu")
