"""A script for DDP or FSDP2 in an elastic job: FOLDER WRAPPER EPOCHS KEYWORDS. Each process saves what it has seen.

With 0 epochs, rank 1 of learner 1 is first killed and then preempted, and the job ends when that learner is back.
"""

import copy
import json
import os
import signal
import sys
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import horovod_dpsgd as dpsgd
from horovod_dpsgd.algorithms.rescaling import profiles

SAMPLES, BATCH = 48, 3
profiles.FIRST_STEP = 10  # so that these short jobs average profiles


def problem():
    """The layers' 5 and 1 rows give shards of unequal sizes, and an empty one."""
    torch.manual_seed(0)
    inputs = torch.randn(SAMPLES, 4)
    return nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 1)), TensorDataset(inputs, inputs.mean(1, True))


def optimizer_of(model):
    return torch.optim.Adam(model.parameters(), 0.02)


def whole(tensors):
    return torch.cat([(t.full_tensor() if hasattr(t, "full_tensor") else t).detach().flatten() for t in tensors])


def moments(optimizer):
    return whole(optimizer.state[p]["exp_avg"] for p in optimizer.param_groups[0]["params"])


class Owner:
    """A registered object whose state differs between the ranks of a learner."""

    rank = None

    def state_dict(self):
        return {"rank": self.rank}

    def load_state_dict(self, state):
        self.rank = state["rank"]


def check_sharded_states(optimizer, model):
    """Each rank loads its own shards of the optimizer's state. Other shards must be those of a module."""
    saved, before = copy.deepcopy(optimizer.state_dict()), moments(optimizer)
    optimizer.state[model[0].weight]["exp_avg"].add_(1)
    optimizer.load_state_dict(saved)
    assert torch.equal(moments(optimizer), before)
    holder = Owner()
    holder.rank = model[0].weight
    with pytest.raises(TypeError, match="sharded tensors"):
        optimizer.register_state(holder)


def main(folder, wrapper, epochs, keywords):
    if wrapper != "plain":
        dist.init_process_group("gloo")
    (model, data), (average, _) = problem(), problem()
    trained = model
    if wrapper in ("fsdp", "mesh"):
        from torch.distributed.device_mesh import init_device_mesh
        from torch.distributed.fsdp import fully_shard

        mesh = init_device_mesh("cpu", (1, dist.get_world_size()), mesh_dim_names=("replicate", "shard"))
        for module in (model[0], model, average[0], average):
            fully_shard(module, mesh=mesh["shard"])
        keywords |= {"mesh": mesh["replicate"]} if wrapper == "mesh" else {}
    elif wrapper != "plain":
        trained = nn.parallel.DistributedDataParallel(model)
    keywords = {"rescale_updates": False, "scale_clipping": False} | keywords
    optimizer = dpsgd.DecentralizedOptimizer(optimizer_of(model), model, **keywords)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 100 / (100 + step))
    optimizer.register_state(scheduler, average, owner := Owner())
    place = {} if wrapper == "forgetful" else {"num_replicas": dpsgd.size(), "rank": dpsgd.rank()}
    loader = DataLoader(data, BATCH, sampler=DistributedSampler(data, shuffle=False, **place))
    life = len(list(folder.glob(f"{dpsgd.rank()}-*.steps")))
    name, seen = folder / f"{dpsgd.rank()}-{life}", {}
    with name.with_suffix(".steps").open("w", buffering=1) as steps, optimizer.checkpointing(folder / "saved", 10**6):
        seen["first_step"], seen["owner"] = optimizer.steps_taken, owner.rank
        owner.rank = dpsgd.rank()
        seen["moments"] = moments(optimizer) if optimizer.state else None
        seen["first_weights"], seen["first_average"] = whole(model.parameters()), whole(average.parameters())
        taken = 0
        for epoch, batches in optimizer.epochs(epochs or 10**6, loader):
            seen.setdefault("first_epoch", epoch)
            for inputs, targets in batches:
                optimizer.zero_grad()
                nn.functional.mse_loss(trained(inputs), targets).backward()
                nn.utils.clip_grad_norm_(model.parameters(), 0.5)
                optimizer.step()
                scheduler.step()
                for mean, p in zip(average.parameters(), model.parameters(), strict=True):
                    mean.detach().lerp_(p.detach(), 0.5)
                rate, taken = optimizer.param_groups[0]["lr"], taken + 1
                print(optimizer.steps_taken, rate, whole(model.parameters()).tolist(), file=steps)
                if not epochs and dpsgd.rank() == 3 and life < 2 and taken == 12:
                    os.kill(os.getpid(), signal.SIGTERM if life else signal.SIGKILL)
            is_back = life == 2 and taken > 12
            if not epochs and dpsgd.init().mean_of(is_back):
                break
    seen["own"], seen["last_moments"] = whole(model.parameters()), moments(optimizer)
    with optimizer.averaged(average), torch.no_grad():
        seen |= {"mean": whole(model.parameters()), "average": whole(average.parameters())}
        seen["loss"] = nn.functional.mse_loss(model(data.tensors[0]), data.tensors[1]).item()
    seen |= {"restored": whole(model.parameters()), "is_first": optimizer.is_first}
    torch.save(seen | {"mean_rank": dpsgd.init().mean_of(dpsgd.rank())}, folder / f"{dpsgd.rank()}.pt")
    if wrapper == "fsdp":
        check_sharded_states(optimizer, model)
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), json.loads(sys.argv[4]))
