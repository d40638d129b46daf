"""Scripts that pass no options, on hosts of two ranks each. Usage: torchrun ... without_options.py FOLDER SCENE..."""

import copy
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import clip_grad_norm_, clip_grads_with_norm_, parameters_to_vector

import horovod_dpsgd as dpsgd
from horovod_dpsgd.algorithms.traffic import auto_topology
from horovod_dpsgd.script.step import report

FOLDER = Path(sys.argv[1])
RANK = int(os.environ["RANK"])
os.environ["GROUP_RANK"] = str(RANK // 2)
auto_topology.MIN_WEIGHTS = 1000
EQUATION_2 = {"topology": "matching", "rescale_updates": False, "scale_clipping": False}
dist.init_process_group("gloo")
job = dpsgd.init()


def make(kind=torch.optim.AdamW, width=64, is_ddp=True, **options):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(16, width), nn.BatchNorm1d(width), nn.Tanh(), nn.Linear(width, 16))
    model = DistributedDataParallel(model) if is_ddp else model
    return model, dpsgd.DecentralizedOptimizer(kind(model.parameters(), lr=0.01), model, **options)


def batch(step):
    return torch.randn(8, 16, generator=torch.Generator().manual_seed(100 * step + RANK))


def train(model, optimizer, until):
    for step in range(optimizer.steps_taken, until):
        optimizer.zero_grad()
        functional.mse_loss(model(batch(step)), batch(step)).backward()
        clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()


def weights(model):
    return parameters_to_vector(model.parameters()).detach()


def options_of(optimizer):
    return tuple(optimizer.participant.choice.current)


def choices():
    expected = [
        ({}, ("matching", 32, 2, True, True)),
        ({"is_ddp": False}, ("doubling", 32, 1, True, True)),
        ({"kind": torch.optim.SGD}, ("hierarchical", 4, 1, False, True)),
        ({"kind": torch.optim.Rprop}, ("matching", 32, 2, False, True)),
        ({"width": 4}, ("matching", "none", 1, True, True)),
        ({"compression": "none"}, ("matching", "none", 2, True, True)),
        ({"ranks_per_learner": 1, "compression": 64}, ("doubling", 64, 1, True, True)),
        (EQUATION_2, ("matching", "none", 1, False, False)),
    ]
    for arguments, options in expected:
        model, optimizer = make(**arguments)
        train(model, optimizer, 2)
        assert options_of(optimizer) == options, (arguments, options_of(optimizer))
        assert optimizer.algorithm.replica.size == options[2]
        optimizer.close()


def clipping():
    for arguments, limit in (({}, 2**0.5), ({"is_ddp": False}, 2), ({"scale_clipping": False}, 1)):
        model, optimizer = make(**arguments)
        other = nn.Parameter(torch.zeros(3))
        for parameters, expected in ((list(model.parameters()), limit), ([other], 1)):
            for p in parameters:
                p.grad = torch.full_like(p, 10)
            clip_grad_norm_(iter(parameters), max_norm=1)
            torch.testing.assert_close(
                torch.cat([p.grad.flatten() for p in parameters]).norm(), torch.tensor(float(expected))
            )
        for p in model.parameters():
            p.grad = torch.ones_like(p)
        clip_grads_with_norm_(model.parameters(), 1, total_norm=torch.tensor(10.0))  # as accelerate and Trainer clip
        torch.testing.assert_close(p.grad, torch.full_like(p, limit / 10))
        optimizer.close()
        model(batch(0)).sum().mul(100).backward()
        clip_grad_norm_(model.parameters(), 1)
        assert torch.cat([p.grad.flatten() for p in model.parameters()]).norm() < 1.001


def stored_options():
    model, optimizer = make(**EQUATION_2)
    train(model, optimizer, 3)
    state = optimizer.state_dict()
    optimizer.close()
    of_0_13 = copy.deepcopy(state)
    of_0_13["decentralized"]["format"] = 25
    del of_0_13["decentralized"]["options"]
    for saved in (state, of_0_13):
        model, optimizer = make()
        optimizer.load_state_dict(saved)
        torch.testing.assert_close(model.module.state_dict(), state["decentralized"]["model"], rtol=0, atol=0)
        train(model, optimizer, 6)
        assert options_of(optimizer) == ("matching", "none", 1, False, False)
        assert len(set(job.gather(weights(model).sum().item()))) == 4  # each rank is a learner again
        optimizer.close()

    model, optimizer = make(compression=16, topology="matching")  # what the script names wins
    optimizer.load_state_dict(state)
    train(model, optimizer, 4)
    assert options_of(optimizer) == ("matching", 16, 1, False, False)
    optimizer.close()


def checkpoints():
    """Only the optimizer that resumes has no options."""
    results = []
    for name, parts in {"whole": [(6, EQUATION_2)], "resumed": [(3, EQUATION_2), (6, {})]}.items():
        for steps, options in parts:
            model, optimizer = make(local_checkpoints=True, **options)
            checkpointing = optimizer.checkpointing(FOLDER / name, every=3)
            try:
                with checkpointing:
                    train(model, optimizer, steps + 1)
                    raise InterruptedError  # before the final mean is saved
            except InterruptedError:
                own = weights(model)
            optimizer.close()
        results.append(own)
    assert torch.equal(*results)


def measured_link():
    model, optimizer = make(compression="auto")
    train(model, optimizer, 6)
    measured = options_of(optimizer)
    assert measured[1] == optimizer.algorithm.settings.compression_ratio and len(set(job.gather(measured))) == 1
    state = optimizer.state_dict()
    train(model, optimizer, 12)
    expected = weights(model)
    optimizer.close()
    model, optimizer = make(compression="auto")
    optimizer.load_state_dict(state)
    train(model, optimizer, 12)
    assert options_of(optimizer) == measured and torch.equal(weights(model), expected)
    optimizer.close()


def closing():
    model, optimizer = make(topology="matching")
    train(model, optimizer, 3)
    expected = {name: job.mean(t) if t.is_floating_point() else t for name, t in model.module.state_dict().items()}
    optimizer.close()
    torch.testing.assert_close(model.module.state_dict(), expected)


def overflow():
    model, optimizer = make(topology="matching")
    statistics = model.module[1].running_mean
    with optimizer.checkpointing(FOLDER / "overflow", every=100):
        for step in range(job.size):  # each learner in turn
            before = statistics.clone()
            optimizer.zero_grad()
            loss = model(batch(step) * (torch.inf if step == RANK else 1)).square().mean()
            loss.backward()
            if not loss.isfinite():
                for p in model.parameters():
                    p.grad = None
            optimizer.step()
            assert torch.equal(statistics, before) == (step == RANK)
    optimizer.close()


def gathered_metrics():
    """Neither gathered predictions nor a gathered loss count as negatives."""
    model, optimizer = make()
    for step in range(5):
        optimizer.zero_grad()
        outputs = model(batch(step))
        everyones = [torch.empty_like(outputs) for _ in range(job.size)]
        dist.all_gather(everyones, outputs.detach())
        similarity = torch.cat(everyones) @ torch.cat(everyones).T
        (outputs.square().mean() / similarity.abs().mean()).backward()
        optimizer.step()
        assert type(everyones[0]) is torch.Tensor
    optimizer.close()


def reports():
    os.environ["DPSGD_QUIET"] = "0"
    report.FIRST_SECONDS = 0.2
    model, optimizer = make()
    for step in range(1, 5):
        time.sleep(0.3 * (RANK > 1))  # the second host is slow
        train(model, optimizer, step)
    optimizer.close()
    os.environ["DPSGD_QUIET"] = "1"


def negatives():
    model, optimizer = make(is_ddp=False)
    for step in range(10):
        features = functional.normalize(model(batch(step)))
        everyones = torch.empty(job.size * 8, 16)
        dist.all_gather_into_tensor(everyones, features.detach())
        functional.cross_entropy(features @ everyones.T, 8 * RANK + torch.arange(8)).backward()
        optimizer.step()


def rates():
    """With `doubling`, rank 0 never meets the last one."""
    model, optimizer = make(is_ddp=False)
    train(model, optimizer, 2)
    optimizer.param_groups[0]["lr"] *= 0.1 if RANK == 3 else 1
    train(model, optimizer, 12)


def rates_after_a_skip():
    model, optimizer = make(is_ddp=False)
    for step in range(12):
        optimizer.zero_grad()
        if RANK < 3 or step < 4:
            model(batch(step)).square().mean().backward()
            optimizer.step()
            optimizer.param_groups[0]["lr"] *= 0.9
    optimizer.join()
    optimizer.close()


def edited_weights():
    """What rank 0 alone has put into its model is not averaged, neither in its state dict nor by `close()`."""

    def load(module, best):
        if RANK == 0:
            module.load_state_dict(best)
        return list(best)

    def prune(module, best):
        if RANK == 0:
            module[0].weight.data[:32] = 0
        return ["0.weight"]

    def prune_lightly(module, best):
        if RANK == 0:
            module[0].weight.data[0, 0] = module[3].weight.data[0, 0] = 0
            module[1].weight.data[-1] = 0  # which its sample misses
        return list(best)

    def merge_into_frozen(module, best):
        if RANK == 0:
            module.frozen.data += 1
        return ["frozen"]

    def load_with_a_moving_average(module, best):
        for index in range(6):  # as many as are trained
            module.get_parameter(f"average{index}").data += RANK + 1
        return load(module, best)

    def drop_head(module, best):
        if RANK == 0:
            del module[3]
        return ["3.weight", "3.bias"]

    def clamp_on_all(module, best):
        module[0].weight.data.clamp_(-0.1, 0.1)
        return []

    def load_after_a_decay_on_all(module, best):
        decay(module)
        return load(module, best)

    def load_inside_averaged(module, best):
        decay(module)
        with optimizer.averaged():
            load(module, best)
        return []

    @torch.no_grad()
    def decay(module):
        for p in module.parameters():
            p.mul_(0.9)

    def try_and_restore(module, best):
        own = tensors_of(module)
        load(module, best)
        module.load_state_dict(own)
        return []

    def tensors_of(module):
        return {name: t.detach().clone() for name, t in (*module.named_parameters(), *module.named_buffers())}

    for edit in (
        load,
        prune,
        prune_lightly,
        merge_into_frozen,
        load_with_a_moving_average,
        drop_head,
        clamp_on_all,
        load_after_a_decay_on_all,
        load_inside_averaged,
        try_and_restore,
    ):
        model, optimizer = make(topology="matching")
        for name in ("frozen", *(f"average{index}" for index in range(6))):
            model.module.register_parameter(name, nn.Parameter(torch.ones(3), requires_grad=False))
        best = tensors_of(model.module)
        train(model, optimizer, 3)
        kept = edit(model.module, best)
        own = tensors_of(model.module)
        means = {name: job.mean(t) for name, t in own.items() if t.is_floating_point() and name not in kept}
        if RANK == 0 and edit is not load_inside_averaged:  # after that block, it is a checkpoint of its own weights
            torch.testing.assert_close(dict(model.module.state_dict()), own | means, msg=edit.__name__)
        dist.barrier()
        optimizer.close()
        torch.testing.assert_close(tensors_of(model.module), own | means, msg=edit.__name__)


def saving():
    """The last scene: the others exit while rank 0 saves."""
    model, optimizer = make(topology="matching")

    def own():
        return {name: p.detach().clone() for name, p in model.module.named_parameters()}

    def assert_has(state, expected):
        torch.testing.assert_close({name: state[name] for name in expected}, expected)

    train(model, optimizer, 2)
    if RANK == 0:  # the others train on
        assert_has(model.module.state_dict(), own())
    train(model, optimizer, 4)
    assert_has(model.module.state_dict(), own())  # a checkpoint of each rank
    dist.barrier()

    for steps, afterwards in ((6, dist.barrier), (8, dist.destroy_process_group)):
        train(model, optimizer, steps)
        before = own()
        mean = {name: job.mean(p) for name, p in before.items()}
        if RANK == 0:
            time.sleep(0.5)
            assert_has(model.module.state_dict(), mean)
            assert_has(optimizer.state_dict()["decentralized"]["model"], before)
        afterwards()
        assert_has(own(), before)


for scene in sys.argv[2:]:
    globals()[scene]()
    if RANK == 0:
        print(f"{scene} has passed")
