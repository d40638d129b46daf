"""benchmarks/cv/train.py in an elastic job, whose first learner fails for good in the middle of an evaluation."""

import os
import runpy
from pathlib import Path

import horovod_dpsgd as dpsgd
from horovod_dpsgd.training import evaluation

if dpsgd.rank() == 0:
    evaluation._score = lambda *_: os._exit(7)
runpy.run_path(str(Path(__file__).parents[3] / "benchmarks/cv/train.py"), run_name="__main__")
