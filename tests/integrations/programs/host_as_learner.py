"""host_as_learner.py KIND HOSTS: scripts of one kind with the README's options, on hosts of two ranks.

On one host they must end with the state of the unchanged script. On two, the ranks of a learner must agree, and a
resumed script must end like an uninterrupted one.
"""

import copy
import gc
import json
import os
import sys
from contextlib import nullcontext
from functools import partial
from itertools import product
from pathlib import Path
from unittest import mock

import pytest
import torch
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils._pytree import tree_map_only
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

import horovod_dpsgd as dpsgd
from horovod_dpsgd.algorithms.learner import learner_gradients
from horovod_dpsgd.integrations import token_weights
from horovod_dpsgd.system.processes import environment_rank
from tests.support.forms import IS_LONG

KIND, HOSTS = sys.argv[1], int(sys.argv[2])
RANK = environment_rank()
SAVED, STEPS = 3, 6
os.environ["GROUP_RANK"] = str(RANK // 2)  # as with one torchrun for each host. MPI cannot be told so
OPTIONS = dict(rescale_updates=True, compression=16, ranks_per_learner=2 if KIND == "horovod" else "host")


class Centered(nn.Module):
    """Its loss depends on a buffer that each training pass changes."""

    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 32), nn.Tanh(), nn.Linear(32, 8))
        self.register_buffer("center", torch.zeros(8))

    def forward(self, rows, labels=None, **named):
        errors = (self.layers(rows - self.center) - rows).square()
        self.center.lerp_(rows.detach().mean(0), 0.5)
        if labels is None:
            return errors.mean()
        return {"loss": errors[labels != -100].sum() / named["num_items_in_batch"]}


def batches(step, count=2):
    return torch.randn(count, 4, 8, generator=torch.Generator().manual_seed(100 * step + RANK))


def adamw(module):
    return torch.optim.AdamW(module.parameters(), 0.01, eps=1e-3)  # a small eps would hide the scale of the gradients


def check_learner_agrees(module):
    flat = torch.cat([p.detach().flatten() for p in module.parameters()])
    weights = dpsgd.init().gather(flat.tolist())
    assert weights[0::2] == weights[1::2], "the ranks of a learner differ"
    assert HOSTS == 1 or weights[0] != weights[2], "the hosts are one learner"


def steps(folder, resumes, *things):
    """Yields the remaining steps of a script whose ranks save their own states."""
    file = folder / f"{RANK}.pt"
    if resumes:
        for thing, state in zip(things, torch.load(file), strict=True):
            thing.load_state_dict(state)
    else:
        yield from range(SAVED)
        torch.save([thing.state_dict() for thing in things], file)
    yield from range(SAVED, STEPS)


def final_state(model, optimizer, options):
    with optimizer.averaged() if options else nullcontext():
        state = copy.deepcopy(model.state_dict())
    if options:
        optimizer.close()
    return state


def ddp(options, folder, resumes, accumulates=True, **arguments):
    """Each rank also trains a layer of its own, outside DDP."""
    shared = DistributedDataParallel(Centered(), **arguments)
    model = nn.Sequential(nn.Linear(8, 8), shared)
    local, optimizer = map(adamw, model)
    if options:
        optimizer = dpsgd.DecentralizedOptimizer(optimizer, model, **options)
    for step in steps(folder, resumes, model, optimizer, local):
        model.zero_grad()
        first, second = batches(step)
        with shared.no_sync() if accumulates else nullcontext():
            model(first).backward()
        model(second).backward()
        nn.utils.clip_grad_norm_(shared.parameters(), 0.1)
        optimizer.step()
        local.step()
    check_learner_agrees(shared)
    return final_state(model, optimizer, options)


def check_a_message_after_unused_gradients_is_no_skip():
    """Each rank is a learner. It must be the first check, since learners of several ranks correct the count too."""
    model = Centered()
    optimizer = dpsgd.DecentralizedOptimizer(adamw(model), model)
    for step in range(4):
        first, second = batches(step)
        if (step, RANK) == (3, 0):  # as for a saliency map, which rank 1 stores
            model(first).backward()
            distributed.send(first, 1)
        if (step, RANK) == (3, 1):
            distributed.recv(first, 0)
        optimizer.zero_grad()
        model(second).backward()
        optimizer.step()
        assert optimizer.steps_taken == step + 1
    optimizer.close()


def evaluate_the_mean(optimizer):
    with optimizer.averaged():
        pass


def check_a_pass_of_one_rank_inside_no_sync(first, collective):
    """A collective call follows it, so a broadcast of buffers in that pass would wait forever."""
    model = DistributedDataParallel(Centered())
    optimizer = dpsgd.DecentralizedOptimizer(adamw(model), model, **OPTIONS)
    for step in range(3):
        model.module.center.data.fill_(2 + 2 * RANK)
        if (first + step) % 2 == RANK:
            with model.no_sync():
                model(torch.zeros(1, 8)).backward()
            assert model.module.center.unique() == 1 + RANK
        collective(optimizer)
        optimizer.zero_grad()
        model(torch.zeros(1, 8)).backward()
        assert len(set(dpsgd.init().gather(model.module.center.sum().item()))) == 1
        optimizer.step()
    check_learner_agrees(model)
    with pytest.raises(ValueError, match="which DistributedDataParallel averages"):
        dpsgd.DecentralizedOptimizer(adamw(model), model, own_parameters=model.module.layers[0].parameters())
    optimizer.close()


def check_a_lone_pass_that_no_step_follows():
    """The other rank has closed its optimizer, and never joins the round. The next optimizer must not inherit that."""
    model = DistributedDataParallel(Centered())
    optimizer = dpsgd.DecentralizedOptimizer(adamw(model), model, **OPTIONS)
    if RANK == 1:
        with model.no_sync():
            model(batches(0)[0])
    optimizer.close()
    distributed.barrier()


def check_a_write_before_the_first_step_that_accumulates(step_of_write, writers):
    """Until then, nothing shows that the pass inside `no_sync()` will be that of all ranks."""
    states = []
    for options in ({}, OPTIONS):
        torch.manual_seed(0)
        model = DistributedDataParallel(Centered())
        optimizer = adamw(model)
        if options:
            optimizer = dpsgd.DecentralizedOptimizer(optimizer, model, **options)
        for step in range(3):
            if step == step_of_write and RANK in writers:
                model.module.center.data.fill_(3)  # which PyTorch does not count as a write
            if step >= step_of_write:
                with model.no_sync():
                    model(batches(step)[1]).backward()
            model(batches(step)[0]).backward()
            optimizer.step()
            optimizer.zero_grad()
        states.append(copy.deepcopy(model.state_dict()))
    optimizer.close()
    torch.testing.assert_close(*states)


def check_buffers_that_change_between_steps():
    """DDP broadcasts them before the next pass, also inside `no_sync()`."""
    model = DistributedDataParallel(Centered())
    optimizer = dpsgd.DecentralizedOptimizer(adamw(model), model, **OPTIONS)
    model(batches(0)[0]).backward()
    optimizer.step()
    centers = dpsgd.init().gather(model.module.center.tolist())
    assert centers[0] != centers[1]  # the script may sum up what each rank has counted
    with model.no_sync(), mock.patch.object(model.module, "forward"):
        model(None)
    assert model.module.center.tolist() == centers[0]
    model(batches(1)[0]).backward()
    optimizer.step()
    model.module.center.fill_(RANK)
    with model.no_sync():
        model(torch.zeros(1, 8))
    assert not model.module.center.any()
    model(batches(2)[0]).backward()
    optimizer.step()
    if RANK == 0:
        model.module.center.data.fill_(2)  # which PyTorch does not count as a write
    with model.no_sync():
        model(torch.zeros(1, 8))
    assert model.module.center.unique() == 1
    optimizer.close()


def horovod(options, folder, resumes, passes=4, clips=True):
    """Ranks have tables of unequal size, and some drop batches. The moving average is not frozen."""
    dense = Centered().layers
    model = nn.ModuleDict(dict(dense=dense, own=nn.Embedding(4 + RANK, 8), average=copy.deepcopy(dense)))
    wrap = partial(dpsgd.DecentralizedOptimizer, model=model, **options) if options else hvd.DistributedOptimizer
    optimizer = wrap(adamw(dense), backward_passes_per_step=passes)
    local = adamw(model.own)
    for module in (dense, model.average):
        hvd.broadcast_parameters(module.state_dict(), root_rank=0)
    for step in steps(folder, resumes, model, optimizer, local):
        model.zero_grad()
        dropped = step % 3 if RANK % 2 else 0
        with mock.patch.object(
            learner_gradients, "average_gradients", wraps=learner_gradients.average_gradients
        ) as spy:
            for rows in batches(step, passes)[dropped:]:
                (dense(rows + model.own.weight[:4]) - rows).square().mean().backward()
            if clips:
                optimizer.synchronize()
                nn.utils.clip_grad_norm_(dense.parameters(), 0.1)
            with optimizer.skip_synchronize() if clips else nullcontext():
                optimizer.step()
        assert spy.call_count == bool(options), "one all-reduce in a step"
        local.step()
        for average, p in zip(model.average.parameters(), dense.parameters(), strict=True):
            average.data.lerp_(p.data, 0.5)
    check_learner_agrees(dense)
    state = final_state(model, optimizer, options)
    assert len(set(hvd.allgather_object(state["average.0.bias"].sum().item()))) == 1
    return state


def check_scripts_of_0_10_0():
    """They leave the broadcast of an untrained backbone to the wrapper, and clip without `synchronize()`."""
    for loads in (False, True):
        torch.manual_seed(0 if loads else RANK)
        model = Centered().layers
        _for_a_later_stage = adamw(model)
        optimizer = dpsgd.DecentralizedOptimizer(adamw(model[2]), model, backward_passes_per_step=2, **OPTIONS)
        if loads and RANK == 0:
            model[0].load_state_dict(Centered().layers[0].state_dict())
        with optimizer.averaged():
            check_learner_agrees(model)
        for rows in batches(0):
            checkpoint(model, rows.requires_grad_(), use_reentrant=True).square().sum().backward()
        assert len(set(hvd.allgather_object(model[2].bias.grad.sum().item()))) == 1
        optimizer.step()
        for passes in (2, 1):  # an epoch's last group is short
            optimizer.zero_grad()
            for rows in batches(1)[:passes]:
                model(rows).square().sum().backward()
            norm = torch.nn.utils.clip_grad_norm_(model[2].parameters(), 0.1)
            assert len(set(hvd.allgather_object(norm.item()))) == 1
            optimizer.step()
        optimizer.close()


def check_backbones_that_are_frozen_or_reset_after_wrapping():
    for freezes in (False, True):
        torch.manual_seed(RANK)
        model = Centered().layers
        optimizer = dpsgd.DecentralizedOptimizer(adamw(model[2]), model, rescale_updates=True)
        if freezes:
            _for_a_later_stage = adamw(model[0])
            model[0].requires_grad_(False)
        else:
            optimizer.load_state_dict(copy.deepcopy(optimizer.state_dict()))
        optimizer.step()
        check_learner_agrees(model[0])
        optimizer.close()


def check_a_backbone_is_equal_as_soon_as_the_optimizer_is_wrapped():
    """So it is in a snapshot too, and the first step is the same as after the script's own broadcast."""
    states = []
    for broadcasts in (False, True):
        torch.manual_seed(RANK)
        model = Centered().layers
        if broadcasts:
            hvd.broadcast_parameters(model.state_dict(), root_rank=0)
        optimizer = dpsgd.DecentralizedOptimizer(adamw(model[2]), model, **OPTIONS)
        check_learner_agrees(model)
        model(batches(0)).square().sum().backward()
        optimizer.step()
        states.append(final_state(model, optimizer, OPTIONS))
    torch.testing.assert_close(*states, rtol=0, atol=0)


def check_a_backbone_that_rank_0_loads_or_all_reset():
    """Its buffers are broadcast with it, and so are parameters that replace its own."""
    for assigns in (False, True):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(8, 8), Centered().eval())
        optimizer = dpsgd.DecentralizedOptimizer(adamw(model[0]), model, **OPTIONS)
        loaded = {name: torch.full_like(value, 0.1) for name, value in model[1].state_dict().items()}
        if RANK == 0:
            model[1].load_state_dict(loaded, assign=assigns)
        model[1].layers(model[0](batches(0))).sum().backward()
        optimizer.step()
        torch.testing.assert_close(dict(model[1].state_dict()), loaded)
        optimizer.close()

    torch.manual_seed(RANK)
    model[1].layers[0].reset_parameters()
    optimizer = dpsgd.DecentralizedOptimizer(adamw(model[0]), model, **OPTIONS)
    check_learner_agrees(model)
    optimizer.close()


def check_the_optimizers_of_an_earlier_stage_do_not_count():
    """Rank 0 alone still has the wrapped one, and has dropped a plain one that is not collected yet."""
    torch.manual_seed(RANK)
    model = nn.Sequential(*(nn.Linear(8, 8) for _ in range(3)))
    earlier = dpsgd.DecentralizedOptimizer(adamw(model[0]), model[0], **OPTIONS)
    earlier.close()
    if RANK != 0:
        del earlier
    gc.collect()
    gc.disable()
    if RANK == 0:
        cycle = [adamw(model[1])]
        cycle.append(cycle)
        del cycle
    optimizer = dpsgd.DecentralizedOptimizer(adamw(model[2]), model, **OPTIONS)
    gc.enable()
    model(batches(0)).sum().backward()
    optimizer.step()
    check_learner_agrees(model)
    optimizer.close()


def distinct(tensor):
    return len(set(hvd.allgather_object(tensor.sum().item())))


def check_tables_whose_optimizer_is_created_after_wrapping_or_never():
    """They start from rank 0's. A target network has gradients too, and a codebook has none, but these are averaged."""
    torch.manual_seed(RANK)
    dense = nn.Linear(8, 8)
    tables = {name: nn.Embedding(4, 8) for name in ("late", "by_hand", "codebook")}
    model = nn.ModuleDict(tables | dict(dense=dense, target=nn.Linear(8, 8)))
    model.target.positions = nn.Parameter(torch.zeros(3), requires_grad=False)
    optimizer = dpsgd.DecentralizedOptimizer(adamw(dense), model, **OPTIONS)
    local = adamw(model.late)
    check_learner_agrees(model)
    rows = batches(0) + model.late.weight + model.by_hand.weight
    (dense(rows) + model.target(rows)).square().sum().backward()
    optimizer.step()
    local.step()
    model.by_hand.weight.data -= 0.01 * model.by_hand.weight.grad
    model.target.weight.data += 0.01 * RANK
    model.codebook.weight.data += RANK
    with optimizer.averaged():
        assert [name for name, part in model.items() if distinct(part.weight) > 1] == ["late", "by_hand"]
    optimizer.close()


def check_a_table_of_horovods_own_optimizer():
    """All ranks share it, whichever optimizer the script wraps first."""
    for is_first in (True, False):
        torch.manual_seed(RANK)
        model = nn.ModuleDict(dict(dense=nn.Linear(8, 8), of_horovod=nn.Embedding(4, 8)))
        plain = adamw(model.of_horovod)
        table = hvd.DistributedOptimizer(plain) if is_first else None
        optimizer = dpsgd.DecentralizedOptimizer(adamw(model.dense), model, **OPTIONS)
        assert distinct(model.of_horovod.weight) == 2 - is_first
        table = table or hvd.DistributedOptimizer(plain)
        model.dense(batches(0) + model.of_horovod.weight).square().sum().backward()
        optimizer.step()
        table.step()
        check_learner_agrees(model)
        optimizer.close()


def check_own_parameters_replace_the_guess():
    """The guess would take the first for a copy of the dense layer, and the second for each rank's own."""
    torch.manual_seed(RANK)
    model = nn.ModuleDict({name: nn.Linear(8, 8) for name in ("dense", "named", "common")})
    _plain = adamw(model.common)
    with pytest.raises(ValueError, match="must be parameters of the model"):
        dpsgd.DecentralizedOptimizer(adamw(model.dense), model, own_parameters=["named.weight"])
    own = model.named.parameters()
    optimizer = dpsgd.DecentralizedOptimizer(adamw(model.dense), model, own_parameters=own, **OPTIONS)
    assert (distinct(model.named.weight), distinct(model.common.weight)) == (2, 1)
    sum(layer(batches(0)).square().sum() for layer in model.values()).backward()
    optimizer.step()
    model.common.weight.data += RANK
    with optimizer.averaged():
        assert [name for name, layer in model.items() if distinct(layer.weight) > 1] == ["named"]
    assert distinct(model.named.weight.grad) == 2
    optimizer.close()


def check_tables_before_the_first_step():
    """A resumed script may evaluate first."""
    model = nn.ModuleDict(dict(dense=nn.Linear(8, 8), late=nn.Embedding(4, 8), codebook=nn.Embedding(4, 8)))
    optimizer = dpsgd.DecentralizedOptimizer(adamw(model.dense), model, **OPTIONS)
    _local = adamw(model.late)
    for table in (model.late, model.codebook):
        nn.init.constant_(table.weight, RANK)
    optimizer.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    with optimizer.averaged():
        assert (model.late.weight.unique().item(), model.codebook.weight.unique().item()) == (RANK, 0.5)
    optimizer.close()


def check_a_table_in_later_stages():
    """Each rank keeps it if it is frozen. If the wrapped optimizer takes it over, it starts from the mean."""
    model = nn.ModuleDict(dict(dense=nn.Linear(8, 8), own=nn.Embedding(4, 8)))
    nn.init.constant_(model.own.weight, RANK)
    local = adamw(model.own)
    dpsgd.DecentralizedOptimizer(adamw(model.dense), model, **OPTIONS).close()
    del local
    for trained, expected in (model.dense, RANK), (model, 0.5):
        model.own.requires_grad_(trained is model)
        dpsgd.DecentralizedOptimizer(adamw(trained), model, **OPTIONS).close()
        assert model.own.weight.unique().item() == expected


def check_a_trained_backbone_whose_optimizer_is_wrapped_second():
    backbone = nn.Linear(8, 8)
    first_stage = dpsgd.DecentralizedOptimizer(adamw(backbone), backbone, **OPTIONS)
    nn.init.constant_(backbone.bias, RANK)
    first_stage.close()
    del first_stage
    gc.collect()
    model = nn.Sequential(nn.Linear(8, 8), backbone)
    plain = list(map(adamw, model))
    for optimizer in [dpsgd.DecentralizedOptimizer(each, model, **OPTIONS) for each in plain]:
        optimizer.close()
    assert backbone.bias.unique().item() == 0.5


def check_a_load_after_both_optimizers_are_created():
    """What rank 0 alone has loaded is for all ranks, whichever optimizer steps first."""
    for order in (1, -1):
        model = Centered().layers
        optimizer = dpsgd.DecentralizedOptimizer(adamw(model[2]), model, **OPTIONS)
        local = torch.optim.SGD(model[0].parameters(), 1)
        if RANK == 0:
            nn.init.constant_(model[0].bias, 5)
        model[0].bias.sum().backward()
        for each in (optimizer, local)[::order]:
            each.step()
        assert model[0].bias.unique().item() in (4, 5)  # a rank whose weights were replaced drops its gradients
        optimizer.close()


def check_master_weights_that_the_script_copies():
    """The optimizer does not hold the model's weight, and yet that is not each rank's own."""
    for ranks_per_learner, trains_bias in product((1, 2), (False, True)):
        model = nn.Linear(8, 8, bias=trains_bias)
        flat = nn.Parameter(model.weight.detach().flatten().clone())
        plain = torch.optim.SGD([flat, model.bias] if trains_bias else [flat], 0.1)
        optimizer = dpsgd.DecentralizedOptimizer(plain, model, ranks_per_learner=ranks_per_learner)
        model(batches(0)).square().sum().backward()
        optimizer.synchronize()
        assert distinct(model.weight.grad) == 2 // ranks_per_learner
        flat.grad = model.weight.grad.flatten()
        optimizer.step()
        model.weight.data.copy_(flat.view(8, 8))
        with optimizer.averaged():
            assert distinct(model.weight) == 1
        optimizer.close()


def check_fast_weights_in_the_place_of_a_backbones():
    model = Centered().layers
    optimizer = dpsgd.DecentralizedOptimizer(adamw(model[2]), model, **OPTIONS)
    weight = model[0].weight
    model[0]._parameters["weight"] = 0.9 * weight
    model(batches(0)).sum().backward()
    model[0].weight = weight
    optimizer.step()
    check_learner_agrees(model)
    optimizer.close()


def check_a_probe_that_only_rank_0_has():
    model = nn.ModuleDict(dict(dense=nn.Linear(8, 8)))
    model._ddp_params_and_buffers_to_ignore = ["probe.weight"]
    if RANK == 0:
        model.probe = nn.Linear(8, 1, bias=False)
    optimizer = dpsgd.DecentralizedOptimizer(adamw(model.dense), model, backward_passes_per_step=None, **OPTIONS)
    with optimizer.averaged():
        check_learner_agrees(model.dense)
    optimizer.close()


def check_an_overflow_in_a_short_step():
    whole = 2, 1
    overflowing = 1, torch.inf if RANK else 1
    for steps in [whole, overflowing], [overflowing, whole]:
        model = Centered().layers
        optimizer = dpsgd.DecentralizedOptimizer(adamw(model), model, backward_passes_per_step=2, **OPTIONS)
        scaler = torch.amp.GradScaler("cpu", init_scale=8)
        for passes, factor in steps:
            optimizer.zero_grad()
            for rows in batches(0, passes):
                scaler.scale(factor * model(rows).sum()).backward()
            scaler.step(optimizer)
            scaler.update()
        assert scaler.get_scale() == 4
        check_learner_agrees(model)
        optimizer.close()


def check_an_expanded_buffer_and_a_probe_after_a_plain_backward():
    from horovod_dpsgd.integrations.accelerate import DecentralizedAccelerator

    accelerator = DecentralizedAccelerator(cpu=True, **OPTIONS)
    module = Centered()
    model, optimizer = accelerator.prepare(module, adamw(module))
    module.register_buffer("scale", torch.ones(()).expand(4))
    for backward in (accelerator.backward, torch.Tensor.backward):
        backward(model(batches(0)[0]))
        optimizer.step()
    if RANK == 0:
        accelerator.backward(torch.ones((), requires_grad=True))
    accelerator.wait_for_everyone()
    check_learner_agrees(module)
    accelerator.free_memory()


def accelerate(options, folder, resumes):
    from accelerate import Accelerator

    from horovod_dpsgd.integrations.accelerate import DecentralizedAccelerator

    kind = DecentralizedAccelerator if options else Accelerator
    accelerator = kind(cpu=True, gradient_accumulation_steps=2, **options)
    module = Centered()
    model, optimizer = accelerator.prepare(module, adamw(module))
    if resumes:
        accelerator.load_state(folder)
    for step in range(SAVED * resumes, STEPS):
        for rows in batches(step):
            with accelerator.accumulate(model):
                accelerator.backward(model(rows))
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), 0.1)
                optimizer.step()
                optimizer.zero_grad()
        if RANK == 0:  # a sample, for which no other rank waits
            center = module.center.clone()
            module(rows)
            module.center.copy_(center)
            accelerator.backward(torch.ones((), requires_grad=True))  # as for a probe that was not prepared
            module.eval()  # and the script forgets to switch back
        accelerator.wait_for_everyone()
        if step + 1 == SAVED:
            accelerator.save_state(folder)
    check_learner_agrees(module)
    accelerator.free_memory()
    return module.state_dict()


def trainer(options, folder, resumes, **arguments):
    """Samples have unequal numbers of labels."""
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from horovod_dpsgd.integrations.transformers import decentralized

    class Checking(TrainerCallback):
        def on_step_end(self, *_, **__):
            check_learner_agrees(model)
            assert made.model_wrapped.module is model
            if HOSTS == 1 and RANK == 0:
                made.save_model(folder / "latest")

    kind = decentralized(Trainer, **options) if options else Trainer
    model = Centered()
    torch.manual_seed(0)
    data = [{"rows": row, "labels": torch.where(row > row[0], -100, 0)} for row in torch.randn(200, 8)]
    arguments |= dict(max_steps=STEPS, save_steps=SAVED, gradient_accumulation_steps=2, per_device_train_batch_size=2)
    arguments |= dict(learning_rate=0.01, adam_epsilon=1e-3, max_grad_norm=0.5, report_to="none", disable_tqdm=True)
    made = kind(model, TrainingArguments(folder, use_cpu=True, **arguments), train_dataset=data, callbacks=[Checking()])
    made.train(resume_from_checkpoint=str(folder / f"checkpoint-{SAVED}") if resumes else None)
    return model.state_dict()


def as_of_0_10_0(folder):
    """In that release each rank counted its own tokens, so that the ranks of a learner drifted apart."""
    tokens = folder / token_weights.FILE.format(rank=RANK)
    counts = json.loads(tokens.read_text())
    del counts["is_of_learner"]
    tokens.write_text(json.dumps(counts))
    if RANK % 2:
        file = folder / f"learner_{RANK}.pt"
        drifted = tree_map_only(torch.Tensor, lambda t: t * 1.01 if t.shape == (32, 8) else t, torch.load(file))
        torch.save(drifted, file)
    dpsgd.init().barrier()


def lightning(options, folder, resumes):
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint

    from horovod_dpsgd.integrations.lightning import DecentralizedStrategy

    class Module(LightningModule):
        configure_optimizers = adamw

        def training_step(self, index):
            return self.inner(batches(self.global_step)[index % 2])

        def on_train_epoch_end(self):
            check_learner_agrees(self)

    model = Module()
    model.inner = Centered()
    arguments = dict(accelerator="cpu", devices=2, max_epochs=2, accumulate_grad_batches=2, gradient_clip_val=0.1)
    arguments |= dict(
        logger=False, enable_progress_bar=False, enable_model_summary=False, use_distributed_sampler=False
    )
    saving = ModelCheckpoint(folder, "{epoch}", save_top_k=-1)
    made = Trainer(strategy=DecentralizedStrategy(**options) if options else "ddp", callbacks=saving, **arguments)
    made.fit(model, DataLoader(range(2 * SAVED), None), ckpt_path=folder / "epoch=0.ckpt" if resumes else None)
    return model.state_dict()


SCRIPTS = {
    "ddp": [ddp, partial(ddp, accumulates=False), partial(ddp, broadcast_buffers=False)],
    "horovod": [horovod, partial(horovod, clips=False), partial(horovod, passes=1, clips=False)],
    "accelerate": [accelerate],
    "trainer": [trainer, partial(trainer, ddp_broadcast_buffers=False)],
    "lightning": [lightning],
}
if KIND in ("accelerate", "trainer"):
    from tests.support import accelerate_scripts
if (KIND, HOSTS) == ("accelerate", 1):
    SCRIPTS[KIND] += [accelerate_scripts.denoising, accelerate_scripts.denoising_with_rounded_gradients]
    SCRIPTS[KIND] += [partial(accelerate_scripts.adversaries, prepared=count) for count in range(3)]


def outcome(script, options, folder, resumes=False):
    folder.mkdir(exist_ok=True)
    torch.manual_seed(RANK)
    state = script(options, folder, resumes)
    # Under DDP the other ranks get the last buffers only in their next pass
    return {name: value for name, value in state.items() if RANK == 0 or not name.endswith("center")}


if KIND == "horovod":
    import horovod.torch as hvd

    hvd.init()
else:
    distributed.init_process_group("gloo")
if (KIND, HOSTS) == ("ddp", 2):
    check_a_message_after_unused_gradients_is_no_skip()
if (KIND, HOSTS) == ("accelerate", 1):  # before any script saves on the main process alone
    accelerate_scripts.check_a_checkpoint_is_complete_when_save_state_returns(OPTIONS, Path("complete"))
for number, script in enumerate(SCRIPTS[KIND] if IS_LONG or HOSTS == 1 else SCRIPTS[KIND][:1]):
    converted = outcome(script, OPTIONS, Path(f"converted-{number}"))
    if HOSTS == 1:
        expected = outcome(script, {}, Path(f"unchanged-{number}"))
    else:
        expected = outcome(script, OPTIONS, Path(f"converted-{number}"), resumes=True)
    torch.testing.assert_close(converted, expected, rtol=1e-5, atol=1e-6, msg=f"{script}: {{}}".format)
if (KIND, HOSTS) == ("horovod", 1):
    check_scripts_of_0_10_0()
    check_backbones_that_are_frozen_or_reset_after_wrapping()
    check_a_backbone_is_equal_as_soon_as_the_optimizer_is_wrapped()
    check_a_backbone_that_rank_0_loads_or_all_reset()
    check_the_optimizers_of_an_earlier_stage_do_not_count()
    check_tables_whose_optimizer_is_created_after_wrapping_or_never()
    check_a_table_of_horovods_own_optimizer()
    check_own_parameters_replace_the_guess()
    check_tables_before_the_first_step()
    check_a_table_in_later_stages()
    check_a_trained_backbone_whose_optimizer_is_wrapped_second()
    check_master_weights_that_the_script_copies()
    check_fast_weights_in_the_place_of_a_backbones()
    check_a_probe_that_only_rank_0_has()
    check_a_load_after_both_optimizers_are_created()
    check_an_overflow_in_a_short_step()
if (KIND, HOSTS) == ("ddp", 1):
    check_a_pass_of_one_rank_inside_no_sync(0, lambda _optimizer: distributed.barrier())
    check_a_pass_of_one_rank_inside_no_sync(1, evaluate_the_mean)
    check_a_lone_pass_that_no_step_follows()
    for step_of_write, writers in product([0, 2], [{0}, {0, 1}]):
        check_a_write_before_the_first_step_that_accumulates(step_of_write, writers)
    check_buffers_that_change_between_steps()
if (KIND, HOSTS) == ("accelerate", 1):
    check_an_expanded_buffer_and_a_probe_after_a_plain_backward()
    accelerate_scripts.check_a_single_learner_resumes_from_the_main_process(OPTIONS, Path("alone"))
    accelerate_scripts.check_scripts_for_the_model_without_a_wrapper(OPTIONS)
    accelerate_scripts.check_a_model_is_prepared_again_after_free_memory(OPTIONS)
    accelerate_scripts.check_models_that_are_not_shared(OPTIONS)
    accelerate_scripts.check_passes_beside_the_wrapper_are_each_ranks_own(OPTIONS)
    accelerate_scripts.check_a_rank_prepares_while_the_other_waits_unseen(OPTIONS)
    accelerate_scripts.check_an_evaluation_runs_on_ranks_that_make_no_learners()
    accelerate_scripts.check_unequal_numbers_of_passes_inside_no_sync(OPTIONS)
    accelerate_scripts.check_unequal_numbers_of_passes_without_an_optimizer(OPTIONS)
    accelerate_scripts.check_one_rank_calibrates_the_model_after_close(OPTIONS)
    accelerate_scripts.check_a_rank_saves_while_the_other_waits_unseen(OPTIONS, Path("unseen"))
if (KIND, HOSTS) == ("trainer", 2):
    as_of_0_10_0(Path(f"converted-0/checkpoint-{SAVED}"))
    outcome(trainer, OPTIONS, Path("converted-0"), resumes=True)  # which checks in each step that the ranks agree
    accelerate_scripts.check_the_mean_is_saved_after_unequal_steps(OPTIONS)
    accelerate_scripts.check_all_learners_resume_from_the_main_process(OPTIONS, Path("alone"))
    accelerate_scripts.check_passes_beside_the_wrapper_are_each_ranks_own(OPTIONS)
    accelerate_scripts.check_a_copy_that_is_prepared_between_steps_keeps_its_learners_weights(OPTIONS)
    accelerate_scripts.check_messages_between_two_ranks_put_none_ahead(OPTIONS, Path("messages"))
    accelerate_scripts.check_ranks_come_to_the_mean_by_different_calls(OPTIONS, Path("mixed"))
    accelerate_scripts.check_one_rank_calibrates_the_model_after_close(OPTIONS)
    accelerate_scripts.check_a_search_for_the_learning_rate_comes_first(OPTIONS, Path("search"))
    accelerate_scripts.check_gradients_that_nobody_averages_are_reported(OPTIONS)
    accelerate_scripts.check_a_model_without_a_prepared_optimizer_is_not_saved(OPTIONS, Path("own"))
dpsgd.init().barrier()
print("all agree")
