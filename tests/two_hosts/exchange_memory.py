"""Prints how much memory an exchange between two hosts takes at its peak, in copies of the weights."""

import re
from pathlib import Path

import torch
from torch import nn

from horovod_dpsgd import gossip, topology
from horovod_dpsgd.job.connecting import connect
from horovod_dpsgd.parameters import FlatParameters


def peak_bytes() -> int:
    return 1024 * int(re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0])


learners = connect()
parameters = FlatParameters(nn.ParameterList([torch.full((16_000_003,), float(learners.rank))]))
before = peak_bytes()
exchange = gossip.create(learners, parameters, topology.create("matching", learners.size))
exchange.mix()
copies = (peak_bytes() - before) / parameters.nbytes
exchange.close()
assert parameters.parameters[0].aminmax() == (0.5, 0.5)
print(f"{exchange.route} takes {copies:.2f} copies")
