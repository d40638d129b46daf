"""A wrapped model stays an ordinary PyTorch model, which scripts may change, save and load.

    ordinary_model.py PASSED CHECK ... [--nodes 011]

runs these checks one after the other, and adds the name of each that has passed to the file PASSED. A check is a
function of a module in `ordinary/`, such as `weights.parameters_stay_where_they_are`: a script, run by every learner.
"""

from __future__ import annotations

from importlib import import_module
from pathlib import Path

import horovod_dpsgd.job.connecting
from tests.support import problems

parser = problems.parser()
parser.add_argument("passed", type=Path)
parser.add_argument("checks", nargs="+")
options = parser.parse_args()
learners = problems.start(*options.nodes)
horovod_dpsgd.job.connecting.connect = lambda: learners  # the library, imported below, must see pretended nodes too
for check in options.checks:
    module, name = check.split(".")
    getattr(import_module(f"ordinary.{module}"), f"check_{name}")()
    learners.barrier()
    if learners.rank == 0:
        with options.passed.open("a") as passed:
            passed.write(f"{check}\n")
