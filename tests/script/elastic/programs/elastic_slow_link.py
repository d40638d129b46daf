"""An elastic job whose links fail every probe, and count their bytes: elastic_slow_link.py FOLDER KEYWORDS.

It evaluates at step 10, and learner 1 is then killed. When the replacement has trained, it sends SIGTERM to the
command. Started again, the job ends after a few steps. Each place has its own disk, unless the file `shared` exists.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch

import horovod_dpsgd as dpsgd
from horovod_dpsgd.job.elastic.peer import Peer
from horovod_dpsgd.job.elastic.probes import Probes
from horovod_dpsgd.script.elastic import run

SIZE = 2**18
folder, keywords = Path(sys.argv[1]), json.loads(sys.argv[2])
place, rank = divmod(dpsgd.rank(), dpsgd.size() // 3)


def post(peer, message, whole=Peer.post):
    phase = "resume" if is_resumed else "join" if (folder / "killed").exists() else "start"
    with open(folder / "sent", "a") as sent:
        sent.write(f"{phase} {message.header['tag'][0]} {len(message.payload) / (4 * SIZE)}\n")
    return whole(peer, message)


is_resumed = (folder / "resume").exists()
is_new = (folder / "killed").exists() and not is_resumed
Peer.post, run.ALLOWANCE = post, 0
Probes.arrives = lambda probes, nbytes, *rest, whole=Probes.arrives: not nbytes and whole(probes, nbytes, *rest)
torch.manual_seed(0)
model, target = torch.nn.ParameterList([torch.randn(SIZE)]), torch.randn(SIZE).sign()
initial = model[0].detach().clone()
optimizer = dpsgd.DecentralizedOptimizer(torch.optim.Adam(model.parameters(), 2e-5), model, **keywords)
torch.manual_seed(1 + place)
with optimizer.checkpointing(folder / ("disk" if (folder / "shared").exists() else f"disk-{place}"), every=10**6):
    torch.save([optimizer.steps_taken, model[0].detach(), len(optimizer.state)], folder / f"first-{place}-{rank}.pt")
    if is_new:
        assert not optimizer.state and ((model[0] - initial) * target).mean() > 5 * 2e-5, "it has what was learned"
    own_steps = 0
    for epoch, batches in optimizer.epochs(10**6, range(10)):
        for _ in batches:
            time.sleep(0.03)
            model[0].grad = torch.rand(SIZE) - 0.5 - target
            optimizer.step()
            own_steps += 1
            if is_new and own_steps == 8 and not rank:
                os.kill(int((folder / "command").read_text()), signal.SIGTERM)
        if is_resumed and dpsgd.init().mean(torch.eye(3)[place] * (own_steps > 2)).all():
            break
        if epoch == 0:
            with optimizer.averaged():
                dpsgd.init().mean_of(0)
            if place == 1:
                (folder / "killed").touch()
                os.kill(os.getpid(), signal.SIGKILL)
