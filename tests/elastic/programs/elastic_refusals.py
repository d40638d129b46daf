"""What needs a fixed group says so in an elastic job."""

from unittest import mock

import pytest
import torch

import horovod_dpsgd as dpsgd
from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.job.connecting import connect

model = torch.nn.Linear(2, 2)


def wrap(**keywords):
    return dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, **keywords)


def refused(words, call, *arguments, **keywords):
    with pytest.raises(MachineError, match=f"{words}.* elastic job"):
        call(*arguments, **keywords)


refused("hierarchical", wrap, topology="hierarchical")
refused("ranks_per_learner is 2", wrap, ranks_per_learner=2)
with mock.patch.dict("os.environ", DPSGD_ALGO="ssgd"):
    refused("DPSGD_ALGO=ssgd", wrap)
optimizer = wrap()
refused("a second", wrap)
refused("join", optimizer.join)
refused("add_param_group", optimizer.add_param_group, {})
refused("gather", dpsgd.init().gather, 1)
refused("barrier", dpsgd.init().barrier)
refused("MPI", lambda: dpsgd.init().world)
refused("fixed group", connect)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
optimizer.step()
optimizer.checkpointing("never entered", 10)
with pytest.raises(RuntimeError, match="nothing would be saved"):
    optimizer.step()
