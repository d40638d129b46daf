"""What a converted Horovod script may keep, and what is refused. Every check runs on all ranks, and the last stalls."""

import copy
import re
from contextlib import nullcontext
from pathlib import Path

import horovod.torch as hvd
import pytest
import torch
from mpi4py import MPI
from ordinary.common import are_equal_everywhere, learners, train, warnings, wrap

import horovod_dpsgd as dpsgd
from tests.support import problems

MANUAL = Path(__file__).parents[3] / "docs/horovod.md"


def with_adamw():
    model = problems.model()
    plain = torch.optim.AdamW(model.parameters(), lr=0.01, weight_decay=0.5)
    return model, dpsgd.DecentralizedOptimizer(plain, model, rescale_updates=True)


def broadcast(model, optimizer):
    hvd.broadcast_parameters(dict(model.first.state_dict()), root_rank=0)  # Horovod refuses the transposed weight
    hvd.broadcast_optimizer_state(optimizer, root_rank=0)


def check_other_groups_than_the_job_get_a_warning():
    hvd.init(comm=MPI.COMM_WORLD.Split(learners.rank))
    with warnings() as lines:
        wrap(problems.model()).close()
    assert ["hvd.size() is 1, but DPSGD trains one model on all 2 ranks" in line for line in lines] == [True]
    hvd.shutdown()


def check_the_arguments(first_rank_only):
    model = problems.model()
    for compression, is_compressed in {hvd.Compression.none: False, hvd.Compression.fp16: True}.items():
        optimizer = wrap(model, compression=compression, op=hvd.Average, process_set=hvd.global_process_set)
        assert optimizer.algorithm.exchange.compressed == is_compressed
        optimizer.close()
    for op, remedy in {hvd.Adasum: "pass op=hvd.Average", hvd.Sum: "multiply the loss", hvd.Max: "must be"}.items():
        with pytest.raises(ValueError, match=remedy):
            wrap(model, op=op)
    with pytest.raises(ValueError, match="a separate job"):
        wrap(model, process_set=first_rank_only)


def three_steps(saved, has_horovods_calls):
    model, optimizer = with_adamw()
    if saved and hvd.rank() == 0:
        optimizer.load_state_dict(copy.deepcopy(saved))
    if has_horovods_calls:
        broadcast(model, optimizer)
        assert all(p.grad is None for p in model.parameters())
    with optimizer.averaged():  # or without the broadcasts, the first gradient would be taken before the weights arrive
        pass
    for step in range(3):
        optimizer.zero_grad()
        problems.loss(model, problems.batch(step, hvd.rank())).backward()
        if has_horovods_calls:
            optimizer.synchronize()
        with optimizer.skip_synchronize() if has_horovods_calls else nullcontext():
            optimizer.step()
    state = optimizer.state_dict()
    optimizer.close()
    return problems.flat(model), state


def check_horovods_calls_change_neither_a_new_run_nor_a_resumed_one():
    saved = None
    for steps in (3, 6):
        expected, _ = three_steps(saved, has_horovods_calls=False)
        weights, saved = three_steps(saved, has_horovods_calls=True)
        assert torch.equal(weights, expected)
        assert saved["decentralized"]["step"] == saved["state"][0]["step"] == steps


def check_a_broadcast_during_training():
    model, optimizer = with_adamw()
    train(model, optimizer, 0)
    best = optimizer.state_dict()
    best_weights = learners.broadcast(problems.flat(model))
    train(model, optimizer, 1)
    if hvd.rank() == 0:
        optimizer.param_groups[0]["lr"] = 0.005
    broadcast(model, optimizer)
    assert optimizer.param_groups[0]["lr"] == 0.005 and optimizer.steps_taken == 2
    assert are_equal_everywhere(optimizer.state[model.square]["exp_avg"])

    train(model, optimizer, 2)
    if hvd.rank() == 0:
        optimizer.load_state_dict(best)
    broadcast(model, optimizer)
    assert torch.equal(problems.flat(model), best_weights) and optimizer.steps_taken == 1
    train(model, optimizer, 1)
    optimizer.close()


def check_a_broadcast_obeys_its_root_and_keeps_gradients_and_groups():
    model, optimizer = with_adamw()
    group = optimizer.param_groups[0]
    train(model, optimizer, 0)
    problems.loss(model, problems.batch(1, hvd.rank())).backward()
    gradient = model.square.grad.clone()
    group["lr"] = [0.1, 0.2][hvd.rank()]
    hvd.broadcast_optimizer_state(optimizer, root_rank=1)
    assert optimizer.param_groups[0] is group and group["lr"] == 0.2
    assert torch.equal(model.square.grad, gradient)
    optimizer.step()
    optimizer.close()


def check_a_state_that_is_sent_as_an_object():
    model, optimizer = with_adamw()
    state = hvd.broadcast_object(optimizer.state_dict())
    if hvd.rank() != 0:
        optimizer.load_state_dict(state)
    train(model, optimizer, 0)
    assert optimizer.steps_taken == 1
    optimizer.close()


def check_the_manuals_loop_for_uneven_inputs():
    model, optimizer = with_adamw()

    def train_step(batch):
        train(model, optimizer, batch)
        return torch.tensor(float(batch))

    code = re.search(r"# Uneven inputs.*?```python\n(.*?)```", MANUAL.read_text(), re.DOTALL).group(1)
    loader = [[1], [2, 3, 6]][hvd.rank()]
    names = {"torch": torch, "hvd": hvd, "optimizer": optimizer, "train_step": train_step, "loader": loader}
    exec(code, names)
    assert names["mean_loss"] == 3 and optimizer.steps_taken == 3
    optimizer.close()


def stall():
    if hvd.rank() == 0:
        problems.start(stall_timeout=0.2).barrier()
    hvd.allreduce(torch.ones(1))


check_other_groups_than_the_job_get_a_warning()
first_rank_only = hvd.ProcessSet([0])
hvd.init(comm=MPI.COMM_WORLD, process_sets=[first_rank_only])
with warnings() as lines:
    check_the_arguments(first_rank_only)
    check_horovods_calls_change_neither_a_new_run_nor_a_resumed_one()
    check_a_broadcast_during_training()
    check_a_broadcast_obeys_its_root_and_keeps_gradients_and_groups()
    check_a_state_that_is_sent_as_an_object()
    check_the_manuals_loop_for_uneven_inputs()
assert not lines, lines
print("all checks passed", flush=True)
learners.barrier()
stall()
