"""A process trains alone, then starts two learners, as a notebook does.

usage: started_by_multiprocessing.py fork|spawn FILE
"""

import multiprocessing
import sys

import torch

import horovod_dpsgd as dpsgd


def train(rank: int = 0, file: str = "") -> None:
    if file:
        torch.distributed.init_process_group("gloo", f"file://{file}", rank=rank, world_size=2)
    model = torch.nn.ParameterList([torch.zeros(1)])
    optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), lr=1.0), model)
    model[0].grad = torch.tensor([-1.0 - rank])
    optimizer.step()
    with multiprocessing.get_context("fork").Pool(1) as workers:
        assert workers.apply(dpsgd.rank) == rank
    with optimizer.averaged():
        print(f"{dpsgd.rank()} of {dpsgd.size()}: {dpsgd.init().mean_of(model[0].item())}", flush=True)


if __name__ == "__main__":
    train()
    torch.multiprocessing.start_processes(train, (sys.argv[2],), nprocs=2, start_method=sys.argv[1])
