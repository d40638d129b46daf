"""Measure the start and the idle costs of a large asynchronous job, and then kill two of its learners.

Each learner is a process that is forked after the imports. It has a loopback address of its own, so links use TLS.
The bytes are those of the whole loopback interface, so run it in a network of its own:

    unshare -rn sh -c 'ip link set lo up; python tests/elastic/programs/elastic_scale.py 64'
"""

import gc
import json
import multiprocessing
import os
import secrets
import signal
import statistics
import sys
import time

import cryptography.x509  # noqa: F401
import psutil
import torch

import horovod_dpsgd as dpsgd

LEARNERS, VICTIMS, SECRET = int(sys.argv[1]), 2, secrets.token_hex()
STEP_SECONDS, MEASURED_SECONDS = 1, 12


def counters():
    sent = psutil.net_io_counters(pernic=True)["lo"].bytes_sent
    return time.monotonic(), 1000 * time.process_time(), sent / LEARNERS / 1000


def rates(name, work):
    barrier.wait()
    before = counters()
    while time.monotonic() < before[0] + MEASURED_SECONDS:
        work()
    seconds, cpu, sent = (new - old for old, new in zip(before, counters(), strict=True))
    return {f"{name}: CPU ms/s": cpu / seconds, f"{name}: kB/s": sent / seconds}


def learn(number):
    variables = {"MEET": "127.0.0.1:29400", "PLACES": LEARNERS, "LISTEN": f"127.0.0.{number + 1}", "SECRET": SECRET}
    os.environ.update({f"DPSGD_{name}": str(value) for name, value in variables.items()})
    torch.manual_seed(number)
    model = torch.nn.Linear(16, 16)
    barrier.wait()
    start = time.monotonic()
    optimizer = DecentralizedOptimizer(torch.optim.SGD(model.parameters()), model, asynchronous=True)
    assert optimizer.steps_taken == 0
    barrier.wait()
    figures, network = {"start: s": time.monotonic() - start}, dpsgd.init().membership.network

    if number == 0:
        print(figures, file=sys.stderr)

    def step():
        optimizer.zero_grad()
        model(torch.randn(16)).square().sum().backward()
        time.sleep(STEP_SECONDS)
        optimizer.step()

    dpsgd.init().mean(torch.zeros(LEARNERS))  # it uses all links, so that they have both of their connections
    network.wait_for(lambda: all(peer.urgent for peer in network.peers.values()), lambda: "second connections")
    barrier.wait()
    for _ in range(5):
        step()
    barrier.wait()
    network.note(batches=[0, *[10_000] * LEARNERS])  # as many digits as in a long job
    for _ in range(5):
        step()
    figures |= rates("training", step) | rates("idle", lambda: time.sleep(1))
    assert len(network.training()) == LEARNERS - 1
    barrier.wait()
    if number < VICTIMS:
        time.sleep(1)  # until it holds no lock of the barrier
        killed_at.value = time.monotonic()
        os.kill(os.getpid(), signal.SIGKILL)
    network.wait_for(lambda: len(network.training()) < LEARNERS - VICTIMS, lambda: "the deaths", timeout=60)
    figures["deaths noticed: s"] = time.monotonic() - killed_at.value
    step()
    with optimizer.averaged():
        results.put((figures, model.weight.sum().item()))
    time.sleep(1000)


DecentralizedOptimizer = dpsgd.DecentralizedOptimizer  # this and the first optimizer import more
torch.optim.SGD([torch.zeros(1)]).step()
gc.freeze()
context = multiprocessing.get_context("fork")
barrier, results, killed_at = context.Barrier(LEARNERS), context.Queue(), context.RawValue("d")
for number in range(LEARNERS):
    context.Process(target=learn, args=[number], daemon=True).start()
by_learner, means = zip(*(results.get(timeout=600) for _ in range(LEARNERS - VICTIMS)), strict=True)
assert len(set(means)) == 1
print(json.dumps({key: round(statistics.median(each[key] for each in by_learner), 2) for key in by_learner[0]}))
