"""Counts what the collective calls of four learners carry, in models: fixed_slow_link.py FOLDER."""

import shutil
import sys
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import torch

import horovod_dpsgd as dpsgd
from horovod_dpsgd.algorithms.averaging import average_
from horovod_dpsgd.script import lifetime, run

SIZE = 2**18
learners, folder, sizes = dpsgd.init(), Path(sys.argv[1]), []


def counted(call):
    return lambda group, t, *args, **kwargs: sizes.append(t.nbytes) or call(group, t, *args, **kwargs)


def carried():
    total, sizes[:] = sum(sizes), []
    return total / (4 * SIZE)


def start(**options):
    torch.manual_seed(0)
    model = torch.nn.ParameterList([torch.randn(SIZE)])
    adam = torch.optim.Adam(model.parameters(), 1e-3)
    return model[0], dpsgd.DecentralizedOptimizer(adam, model, rescale_updates=False, **options)


def train(disk, steps, **options):
    """Fails after the last step, so there is no final save. Returns the weights before each step."""
    weights, optimizer = start(compression=64, **options)
    seen = {}
    with suppress(InterruptedError), optimizer.checkpointing(disk, every=3):
        while (step := optimizer.steps_taken) < steps:
            seen[step] = weights.detach().clone()
            torch.manual_seed(100 * step + learners.rank // options.get("ranks_per_learner", 1))
            weights.grad = torch.randn(SIZE)
            optimizer.step()
        raise InterruptedError
    with patch.object(lifetime, "_keep_mean"):  # only the bytes of the checkpoints count
        optimizer.close()
    learners.barrier()
    return seen


for name in ("all_reduce", "broadcast", "all_to_all"):
    setattr(type(learners.group), name, counted(getattr(type(learners.group), name)))

for compression, tolerance in (64, 5e-3), ("none", 1e-6):
    carried()
    weights, optimizer = start(compression=compression)
    optimizer.step()
    assert carried() < 0.05, "equal weights are not broadcast"
    torch.manual_seed(1 + learners.rank)
    own = weights.data.add_(0.01 * torch.randn(SIZE)).clone()
    with optimizer.averaged():
        assert carried() < 0.4 or compression == "none", "in both directions together"
        assert len(set(learners.gather(weights.detach().numpy().tobytes()))) == 1
        torch.testing.assert_close(weights.data, learners.mean(own), rtol=0, atol=tolerance)
    assert torch.equal(weights, own)
    optimizer.close()

average_([by_nodes := own.clone()], replace(learners, node_of=(0, 1, 0, 1)), is_coded=True)
assert len(set(learners.gather(by_nodes.numpy().tobytes()))) == 1
torch.testing.assert_close(by_nodes, learners.mean(own), rtol=0, atol=5e-3)

with patch.multiple(run, SLOW_SAVES=0, SLOW_SAVES_SECONDS=0), patch.object(run.log, "warning") as warning:
    train(folder / "means", 7)
assert str(warning.call_args_list).count("local_checkpoints=True") == (learners.rank == 0), "once for two slow saves"
carried()
assert list(train(folder / "means", 8)) == [6, 7] and carried() < 0.05, "all can read the file"

for disk in (folder / "shared", folder / f"disk-{learners.rank}"):
    first, resumed = (train(disk, 6, local_checkpoints=True) for _ in range(2))
    assert min(resumed) == 3 and torch.equal(first[5], resumed[5]) and carried() < 0.1
if learners.rank == 0:
    shutil.rmtree(disk)
assert torch.equal(train(disk, 4, local_checkpoints=True)[3], learners.gather(first[3])[max(1, learners.rank)])

first, resumed = (train(folder / "pairs", 4, local_checkpoints=True, ranks_per_learner=2) for _ in range(2))
assert torch.equal(first[3], resumed[3]) and len(list((folder / "pairs").iterdir())) == 2
