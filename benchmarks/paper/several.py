"""Several training runs in one launch, one after the other. It saves starting the learners, which takes longer than a
short run.

    mpirun -np 16 python benchmarks/paper/several.py SCRIPT FILE

FILE holds the arguments of each run of SCRIPT, as a JSON list a line. A run that fails ends them all.
"""

import gc
import json
import runpy
import sys
from pathlib import Path

if __name__ == "__main__":
    script, file = sys.argv[1:]
    for line in Path(file).read_text().splitlines():
        sys.argv = [script, *json.loads(line)]
        runpy.run_path(script, run_name="__main__")
        horovod = sys.modules.get("horovod.torch")
        if horovod:
            horovod.shutdown()  # or its background thread keeps running during the next runs
        gc.collect()  # reference cycles would keep this run's model and optimizer in memory during the next runs
