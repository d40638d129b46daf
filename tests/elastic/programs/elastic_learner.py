"""A learner of an elastic job that a test steers by files in a folder (see elastic_jobs.py).

    PLACE.json    written by the learner: how it is       PLACE.WHERE   makes it die there, or sleep so many seconds
    last          the step at which the job ends          PLACE.result  written at the end: the mean's weights
    cut           a place that the others cannot reach    PLACE.do      one of `ACTS`, to do before the next step

A PLACE.WHERE that says "wake" makes it sleep until the file `wake` exists.
If the file `measure` exists, it reports its memory too.
With the keyword `every` the library keeps the checkpoint, in the folder `kept`.

It fits a linear function. Every learner starts from other weights, and checks its learning rate in every step.
"""

import ctypes
import gc
import json
import os
import signal
import sys
import threading
import time
from contextlib import nullcontext, suppress
from functools import cache, partial
from pathlib import Path

import torch

import horovod_dpsgd as dpsgd
from horovod_dpsgd.job.elastic import probes
from horovod_dpsgd.job.elastic.link import PREFIX, PROTOCOL, Link
from horovod_dpsgd.job.elastic.membership import Membership
from horovod_dpsgd.job.elastic.network import Network

folder, keywords = Path(sys.argv[1]), json.loads(sys.argv[2])
place = dpsgd.rank()
# pathlib interns names. New paths in every step make Python copy its table of them, which looks like a leak of 8 MB
file = cache(folder.joinpath)


def fault(where, last_words=lambda: None):
    for order in (file(f"{place}.{where}"), file(f"any.{where}")):
        if order.exists():
            seconds = order.read_text()
            order.unlink()
            if not seconds:
                last_words()
                os.kill(os.getpid(), signal.SIGKILL)
            while seconds == "wake" and not file("wake").exists():
                time.sleep(0.01)
            time.sleep(0 if seconds == "wake" else float(seconds))


def send(link, message, whole=Link.send):
    """Dies in the middle of a message: "weights", "mean", the "request" for a state or the "reply" with it."""
    if "tag" in message.header:
        header, size = json.dumps(message.header).encode(), len(message.payload)
        half = PREFIX.pack(PROTOCOL, len(header), size) + header + b"\x7e" * (size // 2)
        fault(message.header["tag"][0], lambda: link._socket.sendall(half))
    return whole(link, message)


def is_cut_off(peer):
    with suppress(FileNotFoundError):
        return int(file("cut").read_text()) in (place, peer.status.place)
    return False


def keep(network, peer, whole=Network._keep):
    return peer.close() if is_cut_off(peer) else whole(network, peer)


def save(state, file, whole=torch.save):
    fault("save", lambda: os.write(file.fileno(), b"half a file"))
    whole(state, file)


def leave():
    raise SystemExit(143)


def hand_over(membership, request, state, whole=Membership.hand_over):
    if request["part"] == "weights":
        os.kill(os.getpid(), signal.SIGKILL)
    whole(membership, request, state)


ACTS = {
    "die when asked for weights": lambda: setattr(Membership, "hand_over", hand_over),
    "nan": lambda: model.weight.data[1234].fill_(torch.nan),
    "huge": lambda: model.weight.data[1234, 5].fill_(1e30),
    "sys.exit(0)": lambda: sys.exit(0),
    "exit(0) on SIGTERM": lambda: signal.signal(signal.SIGTERM, lambda *_: sys.exit(0)),
    "os._exit(0)": lambda: os._exit(0),
    "sys.exit(143)": lambda: sys.exit(143),
    "SystemExit(143)": leave,
}


def act():
    for peer in filter(is_cut_off, dpsgd.init().membership.network.training().values()):
        peer.link.interrupt()
    if file(f"{place}.do").exists():
        name = file(f"{place}.do").read_text()
        file(f"{place}.do").unlink()
        ACTS[name]()


def write(name, store):
    store(file(str(os.getpid())))
    file(str(os.getpid())).rename(file(name))


def memory_in_use():
    """Leaves out what comes and goes with timing: garbage, freed blocks, and the pages of files."""
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)
    _, resident, of_files, *_ = map(int, Path("/proc/self/statm").read_text().split())
    return (resident - of_files) * os.sysconf("SC_PAGE_SIZE")


def rate(step):
    return 1 + 0.1 * (step % 7)


Link.send, Network._keep, torch.save = send, keep, save
# A busy machine can delay a probe as a slow link does. A newcomer would then get rounded weights, and its loss would
# no longer show whether it has the job's. script/elastic/test_handover.py covers that route
probes.ALLOWANCE = 3600
every = keywords.pop("every", None)
torch.manual_seed(os.getpid())
model = torch.nn.Linear(keywords.pop("inputs", 8), 2000)
optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), 0.05, momentum=0.5), model, **keywords)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, rate)
optimizer.register_state(scheduler)
model.register_forward_hook(lambda *_: fault("forward"))
model.weight.register_hook(lambda _: fault("backward"))
optimizer.register_step_pre_hook(lambda *_: fault("update"))
if file(f"{place}.pt").exists():
    for thing, state in zip((optimizer, scheduler), torch.load(file(f"{place}.pt")), strict=True):
        thing.load_state_dict(state)

with optimizer.checkpointing(file("kept"), every) if every else nullcontext():
    news = {"pid": os.getpid(), "began": optimizer.steps_taken, "own_steps": 0, "worst": 0.0}
    while optimizer.steps_taken < int(file("last").read_text()):
        act()
        inputs = torch.randn(32, 8)
        optimizer.zero_grad()
        loss = (model(inputs) - inputs.sum(1, keepdim=True)).square().mean()
        (2000 * loss).backward()
        optimizer.step()
        scheduler.step()
        step = optimizer.steps_taken
        assert optimizer.param_groups[0]["lr"] == 0.05 * rate(step)
        news["own_steps"] += 1
        if step > 50 and loss < 1e9:  # else one of `ACTS` has spoilt this learner's weights
            news["worst"] = max(news["worst"], loss.item())
        if step % 10 == 0:
            with optimizer.averaged():
                present = dpsgd.init().mean(torch.eye(dpsgd.size())[place]).nonzero().flatten().tolist()
                news["is_first"] = optimizer.is_first
                if news["is_first"] and not every:  # a file for each place, as on hosts without a common disk
                    write(f"{place}.pt", partial(torch.save, [optimizer.state_dict(), scheduler.state_dict()]))
            news |= {"step": step, "present": present, "threads": threading.active_count()}
            news["files"] = len(os.listdir("/proc/self/fd"))
            news["memory"] = memory_in_use() if file("measure").exists() else None
            write(f"{place}.json", lambda path, news=news: path.write_text(json.dumps(news)))
        if step > 50:  # once it has learned, it leaves the cores to other tests
            time.sleep(0.02)

with optimizer.averaged():
    fault("end")
    write(f"{place}.result", lambda path: path.write_text(json.dumps([optimizer.is_first, model.weight[0].tolist()])))
