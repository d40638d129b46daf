"""A job that fails after its first epoch, and goes on when torchrun has started it again.

usage: torchrun --max-restarts 1 --nproc-per-node 2 restarted.py FOLDER [ddp]
"""

import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

import horovod_dpsgd as dpsgd
from horovod_dpsgd.system.processes import environment_rank
from tests.support import problems

file = Path(sys.argv[1], str(environment_rank()))
is_restarted = file.exists()
time.sleep(is_restarted * environment_rank())  # the first to come finds only the old address of the other
if "ddp" in sys.argv:
    dist.init_process_group("gloo")
model = problems.model()
optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model)
if is_restarted:
    optimizer.load_state_dict(torch.load(file))
for step in range(2 + dpsgd.rank()):
    optimizer.zero_grad()
    problems.loss(model, problems.batch(step, dpsgd.rank())).backward()
    optimizer.step()
optimizer.join()
torch.save(optimizer.state_dict(), file)
dpsgd.init().barrier()
assert is_restarted, "meant to fail"
print(f"{optimizer.steps_taken} steps", flush=True)
