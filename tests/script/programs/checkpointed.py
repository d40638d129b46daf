"""Trains six epochs under `checkpointing`, in any kind of job: checkpointed.py FOLDER STEP=EVENT ...

An event is a signal to the last learner and its worker, "fail" (by an early exit), "nan", "full" (the disk) or
"same" (the batches). It happens once. SIGUSR2 has a handler that exits with status 0.
Each learner prints the samples of its steps.
"""

import multiprocessing
import os
import signal
import subprocess
import sys
from pathlib import Path
from unittest import mock

import numpy as np
import torch
from torch.utils.data import DataLoader, DistributedSampler

import horovod_dpsgd as dpsgd


class OwnOrder(DistributedSampler):
    """Its state is one learner's, and must not reach another."""

    def state_dict(self):
        return {"rank": self.rank}

    def load_state_dict(self, state):
        self.rank = state["rank"]


if __name__ == "__main__":  # a worker of the loader imports this file
    folder, events = Path(sys.argv[1]), dict(word.split("=") for word in sys.argv[2:])
    centre = dpsgd.init().mean_of(dpsgd.rank())
    assert centre == (dpsgd.size() - 1) / 2
    torch.manual_seed(0)
    model = torch.nn.Linear(1, 1)
    optimizer = dpsgd.DecentralizedOptimizer(torch.optim.Adam(model.parameters(), 0.1), model, rescale_updates=False)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda epoch: np.cos(epoch / 6))
    sampler = OwnOrder(range(48), dpsgd.size(), 0 if "same" in events.values() else dpsgd.rank())
    optimizer.register_state(sampler)
    assert optimizer.is_first == (dpsgd.rank() == 0)  # which joins an elastic job before anything is loaded

    if "SIGUSR2" in events.values():
        signal.signal(signal.SIGUSR2, lambda *_: sys.exit(0))
    loader = DataLoader(range(48), 2, sampler=sampler, num_workers=int("SIGTERM" in events.values()))
    with optimizer.checkpointing(folder, every=5):
        optimizer.register_state(scheduler)
        for epoch, batches in optimizer.epochs(6, loader):
            sampler.set_epoch(epoch)
            assert scheduler.last_epoch == epoch
            for samples in batches:
                step = optimizer.steps_taken
                event = None if (folder / str(step)).exists() else events.get(str(step))
                if event == "nan":
                    model.bias.data.fill_(torch.nan)
                elif event == "full":
                    optimizer._run.on_step.__self__._finish_writing()  # the last checkpoint may still be on its way
                    mock.patch("torch.save", side_effect=OSError("No space left")).start()
                elif event and event != "same" and dpsgd.rank() == dpsgd.size() - 1:
                    (folder / str(step)).touch()
                    if event == "fail":
                        sys.exit(0)
                    for pid in (
                        *(worker.pid for worker in multiprocessing.active_children()),
                        os.getpid(),
                        os.getpid(),
                    ):
                        subprocess.run(["sh", "-c", f"kill -s {event[3:]} {pid}"], check=True)  # like a scheduler
                optimizer.zero_grad()
                (model(samples[:, None] / 48) - 1).square().mean().backward()
                optimizer.step()
                os.write(1, f"step {step} epoch {epoch} samples {samples.tolist()}\n".encode())
            scheduler.step()
    with optimizer.averaged():
        os.write(1, f"mean {model.bias.item()}\n".encode())
