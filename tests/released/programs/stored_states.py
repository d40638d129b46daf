"""A user's script that any release can run: stored_states.py store|resume FOLDER...

`store` trains with each set of options that the release has, and saves its state shortly before the end. `resume`
checks that it has loaded the stored weights and moments, and continues.
Both write the final losses and the warnings to FOLDER/MODE-RANK.json.
"""

import inspect
import json
import logging
import shutil
import sys
from logging.handlers import BufferingHandler
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

import horovod_dpsgd as dpsgd

sys.path.append(str(Path(__file__).parents[2]))
from released import stored

SAVED, END = 25, 34  # in the middle of the rescaler's window of ten steps, and of an outer step
OPTIONS = {
    "plain": {},
    "outer": {"local_steps": 3, "mix_after_update": True, "outer_lr": 0.7},
    "rescaled": {"rescale_updates": True},
    "slow": {"rescale_updates": True, "slow_momentum": True, "compression": 64},
}


def numbers(*shape, seed):
    """They are the same to the bit on any processor, as the fingerprints of frozen weights must be."""
    return torch.randint(-8, 9, shape, generator=torch.Generator().manual_seed(seed)) / 32


def build(options):
    model = nn.Sequential(nn.Linear(64, 72).requires_grad_(False), nn.Tanh(), nn.Linear(72, 2))
    for seed, p in enumerate(model.parameters()):
        p.detach().copy_(numbers(*p.shape, seed=seed))
    return model, dpsgd.DecentralizedOptimizer(torch.optim.AdamW(model[2].parameters(), 0.02), model, **options)


def loss_of(model, batch):
    return (model(batch) - batch[:, :2]).square().mean()


def train(model, optimizer, batch):
    optimizer.zero_grad()
    loss_of(model, batch).backward()
    optimizer.step()


def finish(model, optimizer):
    loss = loss_of(model, numbers(64, 64, seed=9)).item()
    optimizer.close()
    return loss


def assert_has_loaded(optimizer, files):
    weights = [weight for group in optimizer.param_groups for weight in group["params"]]
    moments = list(stored.tensors_of(dict(optimizer.state)))
    assert len(moments) == 3 * len(weights) and not stored.lacking(weights + moments, stored.read_tensors(files)), files


def by_state_dict(path, options):
    model, optimizer = build(options)
    if mode == "resume":
        optimizer.load_state_dict(torch.load(path, weights_only=True))
        assert optimizer.steps_taken == SAVED
        assert_has_loaded(optimizer, [path])
    for step in range(SAVED if mode == "resume" else 0, END):
        if mode == "store" and step == SAVED:
            torch.save(optimizer.state_dict(), path)
        train(model, optimizer, data[4 * step : 4 * step + 4])
    return finish(model, optimizer)


def by_checkpointing(path, end):
    """The name of the folder is that of the loop."""
    model, optimizer = build({})
    optimizer.register_state(scheduler := torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.97))
    loader = DataLoader(data, 4)
    with optimizer.checkpointing(path, every=100):
        assert optimizer.steps_taken == (SAVED if end == END else 0)
        if mode == "resume":
            assert_has_loaded(optimizer, list(path.glob("*.pt")))
        if path.name == "intervals":
            batches = (batch for interval in optimizer.intervals(end, loader, every=10) for _, batch in interval)
        else:
            batches = list(loader)[optimizer.steps_taken : end]
        for batch in batches:
            train(model, optimizer, batch)
            scheduler.step()
    return finish(model, optimizer)


def run(folder):
    losses, known = {}, inspect.signature(dpsgd.DecentralizedOptimizer).parameters
    for name, options in OPTIONS.items():
        path = folder / f"{name}-{rank}.pt"
        if path.exists() or (mode == "store" and options.keys() <= known.keys()):
            losses[name] = by_state_dict(path, options)
    for name in ("checkpointing", "intervals"):
        if mode == "store" and hasattr(dpsgd.DecentralizedOptimizer, name):
            by_checkpointing(folder / name, SAVED)
        if (folder / name).exists():  # a resume from the mean differs from a run without one, so `store` resumes too
            if rank == 0:
                shutil.copytree(folder / name, folder / "resumed" / name)
            losses[name] = by_checkpointing(folder / "resumed" / name, END)
    return losses


mode, rank = sys.argv[1], dpsgd.rank()
data = numbers(4 * END, 64, seed=10 + rank)
logging.getLogger("horovod_dpsgd").addHandler(warnings := BufferingHandler(1000))
for folder in map(Path, sys.argv[2:]):
    outcome = {"losses": run(folder), "warnings": [record.getMessage() for record in warnings.buffer]}
    (folder / f"{mode}-{rank}.json").write_text(json.dumps(outcome | {"version": dpsgd.__version__}))
    warnings.flush()
