"""What scripts do with PyTorch's process group comes out right, or is refused by its name. For torchrun only."""

from __future__ import annotations

import io
import os
import tempfile
import time
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from ordinary.common import RATE, are_equal_everywhere, learners, train, warnings, wrap
from torch import nn
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.optim import PostLocalSGDOptimizer, ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel

import horovod_dpsgd as dpsgd
from horovod_dpsgd.errors import MachineError
from tests.support import problems

dist.barrier()  # a script that uses the default process group gets one


class Subclass(DistributedDataParallel):
    """As frameworks have one."""


def layers() -> nn.Sequential:
    problems.seed(learners.rank)
    return nn.Sequential(nn.Linear(6, 5), nn.Linear(5, 3)).double()


def averages_gradients(model: nn.Module) -> bool:
    model.zero_grad()
    problems.loss(model, problems.batch(0, learners.rank)).backward()
    return are_equal_everywhere(next(model.parameters()).grad)


def check_every_kind_of_ddp_rests_until_close() -> None:
    for kind, options in ((Subclass, {}), (DistributedDataParallel, {"static_graph": True})):
        for is_given in (True, False):
            model = kind(layers(), **options)
            optimizer = wrap(model if is_given else model.module)
            for _ in range(3):
                assert not averages_gradients(model)
                optimizer.step()
            assert isinstance(model, kind)
            optimizer.close()
            assert type(model) is kind
            assert [averages_gradients(model) for _ in range(3)] == [True] * 3


def check_a_ddp_without_its_switch_is_named() -> None:
    model = DistributedDataParallel(layers())
    del model.require_backward_grad_sync
    with pytest.raises(MachineError, match="has changed require_backward_grad_sync"):
        wrap(model)


def check_what_was_saved_whole_averages_gradients_and_says_so() -> None:
    model, file = Subclass(layers()), io.BytesIO()
    optimizer = wrap(model)
    train(model, optimizer, 0)
    torch.save([model, optimizer], file)
    file.seek(0)
    with warnings() as lines:
        loaded, _ = torch.load(file, weights_only=False)
    assert "plain SGD, which averages nothing" in lines[0]
    assert type(loaded) is Subclass and averages_gradients(loaded)
    optimizer.close()


def check_what_ddp_ignores_stays_each_learners_own() -> None:
    for algo in ("dpsgd", "ssgd"):
        net = layers()
        DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(net, ["1.weight", "1.bias"])
        model, expected = DistributedDataParallel(net), net[1].weight.detach().clone()
        with mock.patch.dict(os.environ, DPSGD_ALGO=algo):
            optimizer = wrap(model)
        with warnings() as lines:
            for step in range(3):
                train(model, optimizer, step)
                expected -= RATE * net[1].weight.grad
        assert not lines and not are_equal_everywhere(net[1].weight.grad)
        with optimizer.averaged():
            assert are_equal_everywhere(net[0].weight)
            torch.testing.assert_close(net[1].weight.detach(), expected)
        optimizer.close()
        wrap(model).close()
        torch.testing.assert_close(net[1].weight.detach(), expected)


class Sending(torch.optim.SGD):
    """Calls `send` with its first parameter after every second update."""

    def __init__(self, parameters, send) -> None:
        super().__init__(parameters, lr=RATE)
        self.send, self.updates = send, 0

    def step(self, closure=None) -> None:
        super().step(closure)
        self.updates += 1
        if self.updates % 2 == 0:
            self.send(self.param_groups[0]["params"][0].data)


def check_optimizers_that_work_over_ranks_are_refused() -> None:
    model = layers()
    for plain in (
        ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam),
        PostLocalSGDOptimizer(torch.optim.SGD(model.parameters()), PeriodicModelAverager(4, warmup_steps=100)),
    ):
        with pytest.raises(ValueError, match=f"{type(plain).__name__} works together over the ranks"):
            dpsgd.DecentralizedOptimizer(plain, model)
    optimizer = dpsgd.DecentralizedOptimizer(Sending(model.parameters(), lambda p: dist.broadcast(p, 0)), model)
    optimizer.register_step_post_hook(lambda *_: dist.all_reduce(torch.ones(1)))
    with pytest.raises(ValueError, match="Sending works together over the ranks"):
        [train(model, optimizer, step) for step in range(4)]
    optimizer.close()


def check_norms_closures_and_hooks_may_use_the_process_group() -> None:
    model = layers()
    optimizer = dpsgd.DecentralizedOptimizer(Sending(model.parameters(), lambda p: dist.all_reduce(p.norm())), model)
    optimizer.register_step_pre_hook(lambda *_: dist.all_reduce(torch.ones(100)))
    optimizer.register_step_post_hook(lambda *_: dist.all_reduce(torch.ones(100)))
    for _ in range(6):
        optimizer.step(lambda: dist.all_reduce(torch.ones(100)))
    assert optimizer.steps_taken == 6
    optimizer.close()


def check_a_distributed_checkpoint_has_the_state_of_one_learner() -> None:
    model, again = layers(), layers()
    optimizer, resumed = (dpsgd.DecentralizedOptimizer(torch.optim.Adam(m.parameters()), m) for m in (model, again))
    for step in range(3):
        train(model, optimizer, step)
    with tempfile.TemporaryDirectory() as own:
        folder = learners.broadcast(own)
        with optimizer.averaged():
            mean = problems.flat(model)
            dcp.save(dict(zip("mo", get_state_dict(model, optimizer), strict=True)), checkpoint_id=folder)
        state = dict(zip("mo", get_state_dict(again, resumed), strict=True))
        dcp.load(state, checkpoint_id=folder)
        learners.barrier()
    set_state_dict(again, resumed, model_state_dict=state["m"], optim_state_dict=state["o"])
    assert resumed.steps_taken == 0, "the step by which PyTorch makes a state is no exchange"
    resumed.step()
    assert torch.equal(problems.flat(again), mean)
    first = learners.broadcast(optimizer.state_dict()["state"])
    torch.testing.assert_close(resumed.state_dict()["state"], first, rtol=0, atol=0)
    optimizer.close()
    resumed.close()


def check_rank_0_alone_may_get_the_state() -> None:
    model = layers()
    optimizer = dpsgd.DecentralizedOptimizer(torch.optim.Adam(model.parameters()), model)
    train(model, optimizer, 0)
    with optimizer.averaged(), mock.patch("horovod_dpsgd.script.state.dcp_callers.CALLER_TIMEOUT", 0.1):
        if learners.rank == 0:
            state = get_state_dict(model, optimizer)[1]["state"]
            assert torch.equal(state["0.bias"]["exp_avg"], optimizer.state[model[0].bias]["exp_avg"])
    learners.barrier()
    with warnings() as lines:
        get_state_dict(model, optimizer)  # too late for rank 1 to be waited for
    assert ["long after rank 0" in line for line in lines] == [True] * learners.rank
    train(model, optimizer, 1)
    with mock.patch("horovod_dpsgd.script.state.dcp_callers.CALLER_TIMEOUT", 600):
        assert are_equal_everywhere(get_state_dict(model, optimizer)[1]["state"]["0.bias"]["exp_avg"])
    optimizer.close()


def check_averaged_waits_for_a_checkpoint_that_is_being_staged() -> None:
    staging = getattr(dcp, "staging", None)
    if not hasattr(staging, "DefaultStager"):  # before PyTorch 2.9
        return
    model = layers()
    optimizer = wrap(model)
    train(model, optimizer, 0)
    stager = staging.DefaultStager(staging.StagingOptions(False, False, True, False))
    stage = stager._stage
    stager._stage = lambda state: time.sleep(0.3) or stage(state)
    with optimizer.averaged():
        staged = stager.stage(model.state_dict())
    assert are_equal_everywhere(staged.result()["0.weight"])
    stager.close()
    optimizer.close()


def check_a_step_may_be_skipped_on_a_norm_that_the_script_computes() -> None:
    model = DistributedDataParallel(layers())
    optimizer = wrap(model, stall_timeout=20)
    for step in range(6):
        optimizer.zero_grad()
        problems.loss(model, problems.batch(step, learners.rank)).backward()
        if learners.rank == 0 or step not in (1, 3):
            optimizer.step()
        dist.barrier()
    assert optimizer.steps_taken == 6
    optimizer.close()


def check_a_skip_is_noticed_if_gradients_are_zeroed_in_place() -> None:
    model = DistributedDataParallel(layers())
    optimizer = wrap(model, stall_timeout=20)
    learners.whereabouts.noted_skip = None  # of earlier checks
    with warnings() as lines:
        for step in range(6):
            problems.loss(model, problems.batch(step, learners.rank)).backward()
            if learners.rank == 0 or step not in (2, 3):
                optimizer.step()
            model.zero_grad(set_to_none=False)
    assert optimizer.steps_taken == 6
    assert [line.split(".")[0] for line in lines] == ["rank 1 skipped step() at step 2"] * learners.rank
    optimizer.close()
