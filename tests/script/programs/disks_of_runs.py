"""An elastic job whose learners have the given folders: disks_of_runs.py STEPS RESUME_STEP FOLDER...

Every step adds 1 to the weight. The best model is that of step 30.
"""

import sys
from pathlib import Path

import torch

import horovod_dpsgd as dpsgd

steps = int(sys.argv[1])
resume_step = int(sys.argv[2]) or None
folder = Path(sys.argv[3 + dpsgd.rank()])
model = torch.nn.ParameterList([torch.zeros(1)])
optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), 1), model)
with optimizer.checkpointing(folder, every=10, keep=0, resume_step=resume_step):
    for interval in optimizer.intervals(steps, range(99), every=10):
        for _ in interval:
            model[0].grad = -torch.ones(1)
            optimizer.step()
        with optimizer.averaged():
            optimizer.keep_best(folder / "best.pt", abs(optimizer.steps_taken - 30))
