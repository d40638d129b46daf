"""`DecentralizedAccelerator`: how samples are divided, and how a run is evaluated, saved and resumed.

The example runs first, in the same process, because importing the framework takes most of the time.
"""

from __future__ import annotations

import io
import sys
import time
from itertools import chain, islice
from pathlib import Path
from unittest import mock

import pytest
import torch
from accelerate.utils import DataLoaderConfiguration, DistributedType
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import horovod_dpsgd as dpsgd
from horovod_dpsgd.integrations.accelerate import DecentralizedAccelerator
from horovod_dpsgd.job import whereabouts
from horovod_dpsgd.script.warnings import log
from tests.support import problems
from tests.support.forms import run_example

run_example("examples/huggingface_accelerate.py", "epochs(8,", "epochs(4,")
FOLDER = Path(sys.argv[1])
SAMPLES = 48


class Script:
    """A typical script for accelerate, with accumulation, clipping, a scheduler and dropout."""

    def __init__(self) -> None:
        self.accelerator = DecentralizedAccelerator(
            topology="ring",
            rescale_updates=True,
            gradient_accumulation_steps=2,
            dataloader_config=DataLoaderConfiguration(use_seedable_sampler=True),
        )
        torch.manual_seed(1)
        net = nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Dropout(0.3), nn.Linear(8, 1))
        optimizer = torch.optim.AdamW(net.parameters(), lr=0.05)
        scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, total_iters=SAMPLES)
        inputs = torch.randn(SAMPLES, 3)
        self.data = TensorDataset(torch.arange(SAMPLES), inputs, inputs.prod(1))
        # accelerate allows the optimizer before its model
        self.optimizer, self.net, self.loader, self.scheduler = self.accelerator.prepare(
            optimizer, net, DataLoader(self.data, batch_size=4, shuffle=True), scheduler
        )
        assert self.net.module is net

    def loss(self, inputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        return nn.functional.mse_loss(self.net(inputs).squeeze(1), targets)

    def train(self, epoch: int) -> list[int]:
        """Trains for an epoch; returns the numbers of the samples that this learner saw."""
        self.loader.set_epoch(epoch)
        return self.train_on(self.loader)

    def train_on(self, batches) -> list[int]:
        seen = []
        self.net.train()
        for number, inputs, targets in batches:
            with self.accelerator.accumulate(self.net):
                seen += number.tolist()
                self.accelerator.backward(self.loss(inputs, targets))
                if self.accelerator.sync_gradients:
                    self.accelerator.clip_grad_norm_(self.net.parameters(), 1.0)
                self.optimizer.step()
                self.scheduler.step()
                self.optimizer.zero_grad()
        return seen

    def evaluate(self) -> float:
        self.net.eval()
        with torch.no_grad(), self.accelerator.averaged():
            losses = [self.accelerator.gather_for_metrics(self.loss(*batch[1:])[None]) for batch in self.loader]
        return torch.cat(losses).mean().item()


script = Script()
learners = dpsgd.init()
first, second = (torch.tensor(learners.gather(script.train(epoch))).flatten() for epoch in range(2))
for seen in (first, second):
    assert sorted(seen.tolist()) == list(range(SAMPLES)), "each sample once an epoch, by one learner"
assert not torch.equal(first, second), "each epoch has its own order"
assert script.optimizer.optimizer.algorithm.topology.name == "ring"
assert script.optimizer.optimizer.algorithm.step == 6, "12 batches for each learner, two batches a step"
assert max(script.optimizer.optimizer.algorithm.rescaler.factors) > 1
# Schedules are written for one process: at each step accelerate advances them once per process
assert script.scheduler.get_last_lr() == pytest.approx([0.05 * (1 - 6 * learners.size / SAMPLES)])

own = problems.flat(script.net)
everyone = learners.gather(own)
assert not torch.equal(everyone[0], everyone[1])
mean = torch.stack(everyone).mean(0)
loss = script.evaluate()
assert torch.equal(problems.flat(script.net), own)


with script.accelerator.averaged():
    torch.testing.assert_close(problems.flat(script.net), mean)
    assert loss == pytest.approx(script.loss(*script.data.tensors[1:]).item()), "the mean is evaluated, on all samples"
    script.accelerator.save_state(FOLDER / "state")  # while the model holds the mean, not the learner's own weights
    torch.testing.assert_close(problems.flat(script.net), mean)
script.accelerator.save_own(FOLDER / "state" / "late")  # a folder that learner 0 has not created
script.accelerator.save_model(script.net, FOLDER / "model")
script.train(2)
uninterrupted = problems.flat(script.net)
script.accelerator.free_memory()
torch.testing.assert_close(problems.flat(script.net), learners.mean(uninterrupted), msg="the model keeps the mean")

for folder in ("state", "model"):
    net = nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Dropout(0.3), nn.Linear(8, 1))
    net.load_state_dict(load_file(FOLDER / folder / "model.safetensors"))
    torch.testing.assert_close(problems.flat(net), mean)

again = Script()
again.accelerator.load_state(FOLDER / "state")
again.train(2)
assert torch.equal(problems.flat(again.net), uninterrupted), "a resumed run repeats the steps bit for bit"


def by_epochs(run: Script):
    return chain.from_iterable(batches for _, batches in run.optimizer.epochs(2, run.loader))


def by_intervals(run: Script):
    return (batch for interval in run.optimizer.intervals(6, run.loader, every=2) for _, batch in interval)


expected = torch.cat([seen.view(learners.size, -1)[learners.rank] for seen in (first, second)]).tolist()
for loop in (by_epochs, by_intervals):
    for stop in (1, 3, 4):
        stopped = Script()
        seen = stopped.train_on(islice(loop(stopped), 2 * stop))
        stopped.accelerator.save_state(FOLDER / "loop")
        resumed = Script()
        resumed.accelerator.load_state(FOLDER / "loop")
        assert seen + resumed.train_on(loop(resumed)) == expected, f"{loop.__name__} resumes after step {stop}"
        assert resumed.optimizer.steps_taken == 6

with pytest.raises(ValueError, match="prepare the model together with its optimizer"):
    again.accelerator.prepare(torch.optim.SGD(nn.Linear(2, 2).parameters()))
with pytest.MonkeyPatch.context() as patch:
    patch.setattr(again.accelerator.state, "distributed_type", DistributedType.FSDP)
    with pytest.raises(ValueError, match="FSDP divides the model"):
        again.accelerator.decentralize({})

for accelerator in (again.accelerator, script.accelerator):  # while it trains, and afterwards
    shadow = [torch.tensor([float(learners.rank)])]
    with accelerator.averaged(shadow):
        assert shadow[0] == 0.5
    assert shadow[0] == learners.rank

hasty = Script()
hasty.train(0)
with mock.patch.object(log, "warning") as warning:
    torch.save(hasty.net.state_dict(), io.BytesIO())
assert [call.args[-1] for call in warning.call_args_list] == ["accelerator"] * (learners.rank == 0)

scaled = DecentralizedAccelerator()
scaled.scaler = torch.amp.GradScaler("cpu")  # as mixed_precision="fp16" has one on GPUs
net = nn.Linear(3, 1)
plain = torch.optim.SGD(net.parameters(), lr=1.0)
net, optimizer, scheduler = scaled.prepare(net, plain, torch.optim.lr_scheduler.ExponentialLR(plain, 0.5))
scaled.backward(net(torch.ones(3)).sum() * (torch.inf if learners.rank == 0 else 1))
optimizer.step()
scheduler.step()
assert learners.gather(plain.param_groups[0]["lr"]) == [1.0, 0.25], "a schedule waits after an overflow"

unequal = DecentralizedAccelerator(asynchronous=True)
net = nn.Linear(3, 1)
net, optimizer = unequal.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1))
for _ in range(1 + 2 * learners.rank):
    unequal.backward(net(torch.ones(3)).sum())
    optimizer.step()
with mock.patch.multiple(whereabouts, TELL_AFTER=0.01, LISTEN_EVERY=0.01):
    if learners.rank == 1:  # rank 0 waits in the save, and hears that this one has taken more steps
        while not any(record.call == "save_state()" for record in learners.whereabouts.records().values()):
            learners.whereabouts.answer_peers()
            time.sleep(0.01)
        time.sleep(0.2)
    unequal.save_state(FOLDER / "unequal")
assert (FOLDER / "unequal" / "learner_1.pt").exists()
with unequal.averaged():
    torch.testing.assert_close(load_file(FOLDER / "unequal" / "model.safetensors"), dict(net.state_dict()))
unequal.free_memory()
