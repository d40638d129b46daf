"""Broadcasts 6 MB, which take 24 s at 2 Mbit/s, with a stall timeout of 15 s. Only one rank of each host sends them."""

from dataclasses import replace

import torch

import horovod_dpsgd as dpsgd
from benchmarks.measurements.harness.measure import bytes_sent

job = dpsgd.init()
root = job.size - 1
tensor = torch.full((1_500_000,), float(job.rank))
before = bytes_sent()
replace(job, stall_timeout=15).broadcast_(tensor, root)
job.barrier()
assert tensor.eq(root).all()
if job.rank == root:
    print(f"sent {(bytes_sent() - before) / tensor.nbytes:.2f} copies")
