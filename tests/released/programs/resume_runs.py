"""Resumes stored runs in one job: resume_runs.py NAME...

Before a run's first step, each rank writes what it has loaded to NAME-RANK.pt.
"""

import runpy
import sys
from pathlib import Path

import torch
from torch.distributed.tensor import DTensor

import benchmarks
from horovod_dpsgd.training.run_state import RunState

begin = RunState.begin
create = torch.optim.Optimizer.__init__
optimizers = []


def noting_create(optimizer, *arguments):
    create(optimizer, *arguments)
    if type(optimizer).__module__.startswith("torch.optim"):
        optimizers.append(optimizer)


def whole(tensors):
    return [(each.full_tensor() if isinstance(each, DTensor) else each).detach() for each in tensors]


def noting_begin(state):
    optimizer = optimizers[-1]
    weights = [weight for group in optimizer.param_groups for weight in group["params"]]
    moments = [value for entry in optimizer.state.values() for value in entry.values()]
    loaded = {"step": state.step, "weights": whole(weights), "moments": whole(moments)}
    torch.save(loaded, f"{state.folder}-{state.learners.rank}.pt")
    begin(state)


torch.optim.Optimizer.__init__ = noting_create
RunState.begin = noting_begin
for name in sys.argv[1:]:
    script = str(Path(benchmarks.__file__).parent / name.partition("-")[0] / "train.py")
    sys.argv = [script, "--output", name, "--recipe", f"{name}.yaml", "--resume", "auto"]
    runpy.run_path(script, run_name="__main__")
