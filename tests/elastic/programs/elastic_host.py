"""A learner whose weight grows by 1 in each update, so that lost training shows. It works in its host's folder.

While the file `isolated` exists there, it refuses all other learners.

usage: elastic_host.py KEYWORDS_AS_JSON
"""

import json
import os
import sys
import time
from pathlib import Path

import torch

import horovod_dpsgd as dpsgd
from horovod_dpsgd.job.elastic.mesh import Discovery


def accept_unless_isolated(mesh, greeting, link, is_kept, accept=Discovery._accept_greeting):
    if Path("isolated").exists() and greeting["status"]["born"] != mesh.status.born:
        raise ConnectionError("isolated")
    return accept(mesh, greeting, link, is_kept)


Discovery._accept_greeting = accept_unless_isolated
model = torch.nn.ParameterList([torch.zeros(1)])
optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), lr=1), model, **json.loads(sys.argv[1]))
network = dpsgd.init().membership.network
with optimizer.checkpointing("checkpoints", every=50), open("steps", "a", buffering=1) as log:
    while True:
        time.sleep(0.1 if Path("isolated").exists() else 0.01)
        model[0].grad = -torch.ones(1)
        optimizer.step()
        line = {"step": optimizer.steps_taken, "weight": model[0].item(), "partners": len(network.training())}
        print(json.dumps(line | {"pid": os.getpid()}), file=log)
