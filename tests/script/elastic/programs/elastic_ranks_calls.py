"""What scripts do between steps, in an elastic job of two learners with two ranks under DDP."""

import copy
import sys

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

import horovod_dpsgd as dpsgd
from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.job.learners import CallError


class Counting(dpsgd.DecentralizedOptimizer):
    _calls = 0

    def step(self, closure=None):
        self._calls += 1
        return super().step(closure)


def loss(factor=1.0):
    return trained(torch.randn(8, 3)).square().mean() * factor


def step():
    optimizer.zero_grad()
    loss().backward()
    optimizer.step()


def weights():
    """Returns them, after checking that both ranks have the same."""
    own = nn.utils.parameters_to_vector(model.parameters()).detach()
    dist.all_gather(both := [own.clone(), own.clone()], own)
    assert torch.equal(*both)
    return own


rank, place = dpsgd.rank(), dpsgd.rank() // 2
dist.init_process_group("gloo")
assert (dpsgd.size(), dist.get_world_size(), dist.get_rank(), dpsgd.local_rank()) == (4, 2, rank % 2, rank % 2)
assert dpsgd.init().mean_of(rank) == 1.5
torch.manual_seed(rank)
model = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3), checkpoint_wrapper(nn.Linear(3, 3)), nn.Linear(3, 3))
model[3].weight = model[0].weight
model[3].bias.requires_grad_(False)
model.base = nn.Parameter(torch.zeros(16), requires_grad=False)
trained = nn.parallel.DistributedDataParallel(model)
plain = torch.optim.Adam(model.parameters(), torch.tensor(0.01))
optimizer = Counting(plain, trained, local_steps=2, outer_lr=0.7, ranks_per_learner=2)
assert optimizer.steps_taken == 0 and optimizer.is_first == (rank == 0)
assert dpsgd.init().mean(weights()).equal(weights())  # also the frozen ones are the first learner's

for _ in range(4):
    optimizer.step(lambda: (optimizer.zero_grad(), loss().backward()))
assert optimizer._calls == optimizer.steps_taken == 4

# An overflow on one rank: no rank updates
scaler, before = torch.amp.GradScaler("cpu"), weights()
optimizer.zero_grad()
scaler.scale(loss()).backward()
model[0].bias.grad[0] = torch.inf if rank == 1 else 0
scaler.step(optimizer)
assert optimizer.has_overflowed == torch.equal(before, weights()) == (place == 0)

# The script's own changes last, also those of frozen weights
model[3].bias.data.fill_(7)
model[1].weight.data.fill_(100)
step()
assert model[3].bias.tolist() == [7] * 3 and model[1].weight.min() > 50

step()  # a round has just ended, after which learners are equal
own, statistics = weights(), model[1].running_mean.clone()
mean, mean_statistics = dpsgd.init().mean(own), dpsgd.init().mean(statistics)
assert optimizer.consensus_distance() > 0
for error in (KeyError, SystemExit):
    with pytest.raises(error), optimizer.averaged():  # noqa: PT012
        torch.testing.assert_close([weights(), model[1].running_mean], [mean, mean_statistics])
        raise error(1)
optimizer.consensus_distance()
assert torch.equal(weights(), own)

# Rank 0 alone takes a state, and all ranks load it
saved = [copy.deepcopy(optimizer.state_dict()) if dist.get_rank() == 0 else None]
dist.broadcast_object_list(saved)
assert saved[0]["decentralized"]["model"].keys() == model.state_dict().keys()
moments = plain.state[model[0].bias]["exp_avg"].clone()
step()
step()
optimizer.load_state_dict(saved[0])
assert torch.equal(weights(), own) and torch.equal(plain.state[model[0].bias]["exp_avg"], moments)
step()
assert optimizer.steps_taken == 10

# Up to version 0.3 the state of a follower had no weights
optimizer.load_state_dict(plain.state_dict() if rank % 2 else saved[0])
assert torch.equal(weights(), own)

# Weights from an earlier step freeze nothing, since their sender may have yet to begin this epoch
earlier = optimizer._run.state_part("weights", is_reduced=False) | {"step": 9}
earlier["trained"]["requires_grad"].fill_(False)
optimizer._run.load_weights(earlier)
assert model[0].weight.requires_grad

# All ranks report a checkpoint without a writer, and their leader remembers it until the next step
optimizer._run.note_final_save(has_writer=False)
assert rank % 2 or not dpsgd.init().membership.lifecycle.writer.wait_for_confirmation()

# What differs between ranks stays with its rank: a part of the optimizer's state, and the position in a stream
plain.state[model[0].bias]["rows"], seen = torch.tensor([rank % 2.0]), []
with optimizer.checkpointing(sys.argv[1], every=1000):
    for _, batches in optimizer.epochs(1, range(100 if rank % 2 else 20), steps=130):
        for batch in batches:
            step()
            seen.append(batch)
            model.base += place * len(seen) ** 2 * 1e-3  # as if an adapter were merged into it
assert set(seen) == set(range(100 if rank % 2 else 20))
plain.state[model[0].bias]["rows"] += 5
optimizer._run.progress.batches = 0  # as in a new process, for which the checkpoint is newer
with optimizer.checkpointing(sys.argv[1], every=1000):
    assert plain.state[model[0].bias]["rows"] == rank % 2
    step()

with pytest.raises(CallError, match=r"rank 0 is in step\(\), rank 1 is in consensus_distance\(\)"):
    optimizer.consensus_distance() if rank % 2 else optimizer.step()
with pytest.raises(MachineError, match="join"):
    optimizer.join()
dist.destroy_process_group()
optimizer.close()
print("passed\n", end="")
