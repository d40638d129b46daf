"""SGD with a learning rate of 1 on h (w - target)^2 / 2, with the targets 1 and -1 for learners 0 and 1.

    sharp_quadratic.py FOLDER H STEPS SAVING [late]

SAVING is "checkpointing" or "state_dict". With "late", learner 1 starts when learner 0 has taken 30 steps, and STEPS
counts from its first step. Each learner writes its weight after every step to FOLDER/RANK.json.
"""

import json
import os
import sys
import time
from contextlib import nullcontext
from pathlib import Path

import torch

import horovod_dpsgd as dpsgd
from horovod_dpsgd.system.files import write_whole

folder, curvature, steps, saving = Path(sys.argv[1]), float(sys.argv[2]), int(sys.argv[3]), sys.argv[4]
is_late, last_step = "late" in sys.argv, folder / "last step"
if is_late and os.environ["DPSGD_PLACE"] == "1":
    while not (folder / "alone").exists():
        time.sleep(0.02)

model = torch.nn.ParameterList([torch.zeros(1)])
optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), 1.0), model)
if (folder / "state.pt").exists():
    optimizer.load_state_dict(torch.load(folder / "state.pt"))


def has_ended():
    if not is_late:
        return optimizer.steps_taken >= steps
    return last_step.exists() and optimizer.steps_taken >= int(last_step.read_text())


weights = []
with optimizer.checkpointing(folder / "checkpoints", 10**6) if saving == "checkpointing" else nullcontext():
    while not has_ended():
        optimizer.zero_grad()
        (curvature / 2 * (model[0] - (1, -1)[dpsgd.rank()]) ** 2).backward()
        optimizer.step()
        weights.append(model[0].item())
        if is_late and not last_step.exists():
            time.sleep(0.02)
            if optimizer.steps_taken == 30:
                (folder / "alone").touch()
            if dpsgd.rank() == 1:
                write_whole(last_step, str(optimizer.steps_taken + steps))
if saving == "state_dict" and dpsgd.size() == 1:
    torch.save(optimizer.state_dict(), folder / "state.pt")
(folder / f"{dpsgd.rank()}.json").write_text(json.dumps(weights))
