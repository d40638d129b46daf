"""Each batch of an asynchronous job adds 1 to a weight of its learner, and to a tally that is averaged only in means.

So the means of both are equal if no batch is lost or counted twice. Learner 2 is slow, the answers of learner 1 are
late, and all messages have a latency. Learner 0 sends itself SIGUSR1, for a checkpoint just before each evaluation.

usage: elastic_counts.py FOLDER EPOCHS
"""

import json
import os
import random
import signal
import sys
import threading
import time
from pathlib import Path

import torch
from torch.optim.lr_scheduler import ExponentialLR

import horovod_dpsgd as dpsgd
from horovod_dpsgd.job.elastic import background
from horovod_dpsgd.job.elastic.peer import Outbox, Peer

STEPS, EVALUATE_EVERY = 5, 4
folder, epochs = Path(sys.argv[1]), int(sys.argv[2])
place, size, post = dpsgd.rank(), dpsgd.size(), Peer.post
chance, mark = random.Random(place), random.Random(os.getpid()).randrange(2**20)  # a mean changes it


def post_late(peer, message):
    if place == 1 and message.header.get("kind") == "answer":
        return threading.Timer(0.1, post, [peer, message]).start()
    return post(peer, message)


def post_with_latency(outbox, message):
    background.loop().call_soon_threadsafe(background.loop().call_later, 0.02, outbox._queue.put_nowait, message)
    outbox.posted += 1


def wait_for_step(step):
    """Makes sure that this learner falls behind, also if a busy machine slows the others down."""
    while all(peer.status.step < step for peer in dpsgd.init().membership.network.training().values()):
        time.sleep(0.01)


class Tally(torch.nn.Module):
    """Its state is asked for inside the mean of each checkpoint."""

    def __init__(self):
        super().__init__()
        self.batches = torch.nn.Parameter(torch.zeros(size + 1), requires_grad=False)

    def state_dict(self):
        if self.batches[-1] != mark:
            self.note("checkpoint")
        return super().state_dict()

    def note(self, what):
        seen = {"what": what, "weights": model[0].tolist()}
        print(json.dumps(seen | {"tally": self.batches[:-1].tolist()}), file=lines, flush=True)


Peer.post, Outbox.post = post_late, post_with_latency
model, tally = torch.nn.ParameterList([torch.zeros(size)]), Tally()
tally.batches[-1] = mark
optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), lr=1), model, asynchronous=True)
per_step, per_epoch = (ExponentialLR(optimizer, 1.0) for _ in range(2))
optimizer.register_state(tally, per_step, per_epoch)
entered, signal_at = [], STEPS * EVALUATE_EVERY - 2
with open(folder / f"{place}.means", "a") as lines, optimizer.checkpointing(folder / "checkpoint", every=10**6):
    for epoch, batches in optimizer.epochs(epochs, range(STEPS)):
        entered.append(epoch)
        for _ in batches:
            time.sleep(chance.uniform(0.5, 1) * (0.4 if place == 2 else 0.01))
            if place == 2 and epoch == 0:
                wait_for_step(3 * STEPS)
            model[0].grad, step = -torch.eye(size)[place], optimizer.steps_taken
            optimizer.step()
            tally.batches[place] += 1
            tally.batches[-1] = mark
            assert (per_step.last_epoch, per_epoch.last_epoch) == (step, epoch)
            per_step.step()
            if place == 0 and optimizer.steps_taken >= signal_at and epoch < epochs - EVALUATE_EVERY:
                signal_at += STEPS * EVALUATE_EVERY
                os.kill(os.getpid(), signal.SIGUSR1)
        per_epoch.step()
        if epoch % EVALUATE_EVERY == EVALUATE_EVERY - 1:
            with optimizer.averaged(tally):
                if optimizer.is_first:
                    tally.note("evaluation")
(folder / f"{place}.json").write_text(json.dumps({"entered": entered, "batches": tally.batches[place].item()}))
