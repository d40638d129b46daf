"""A command trains on two hosts with a disk each, through an outage, a return and two replacements.

It runs on host1 of two emulated hosts, in an empty folder: rented_machines.py PHOTO PYTHON train.py OPTIONS...
The options must save a checkpoint every few steps, into --output runs/sites, and have --resume auto.
"""

import os
import re
import shutil
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import psutil

from benchmarks.measurements.two_hosts.netns import on_host

assert os.uname().nodename == "host1", "this mounts folders: it is for emulated hosts only"
PHOTO, PYTHON, *TRAIN = sys.argv[1:]
HOSTS = ["host1", "host2"]
LOG = Path("log")


def steps_on(host):
    return [int(path.name[5:]) for path in Path(host).glob("sites/checkpoints/step-*")]


def start(hosts, *options):
    words = ["horovodrun", "-np", str(len(hosts)), "-H", ",".join(f"{host}:1" for host in hosts), PYTHON, *TRAIN]
    with LOG.open("w") as log:
        return subprocess.Popen([*on_host(hosts[0]), *words, *options], stdout=log, stderr=log)


def kill(job):
    """End a job without notice. Ranks on another host are no children of its launcher, but have its options."""
    ranks = [each for each in psutil.process_iter(["cmdline"]) if "runs/sites" in (each.info["cmdline"] or ())]
    doomed = [each for each in ranks if each.pid != os.getpid() and each not in psutil.Process().parents()]
    for process in doomed:
        with suppress(psutil.NoSuchProcess):
            process.kill()
    job.wait()
    psutil.wait_procs(doomed, timeout=5)


def train(hosts, *options, saves=None):
    """Train until it has saved so often, or to the end. It must begin at the newest step of these hosts."""
    newest = max((step for host in hosts for step in steps_on(host)), default=0)
    job = start(hosts, *options)
    while job.poll() is None and (saves is None or LOG.read_text().count("checkpoint after step") < saves):
        time.sleep(0.05)
    assert job.poll() == (None if saves else 0), LOG.read_text()
    kill(job)
    began = f"resuming after step {newest}" if newest else "starting at step 0"
    assert re.search(rf"{began}\b", LOG.read_text()), LOG.read_text()
    assert "still loading" not in LOG.read_text()
    print(f"on {hosts}: {began}; now", {host: sorted(steps_on(host)) for host in HOSTS}, flush=True)


def refused():
    assert start(HOSTS).wait() == 2, LOG.read_text()
    (error,) = (line for line in LOG.read_text().splitlines() if "error:" in line)
    for host in HOSTS:
        assert (f"{host} has step {max(steps_on(host))}" if steps_on(host) else f"{host} has no checkpoint") in error
    print(error, flush=True)


def predict(host):
    command = [*on_host(host), PYTHON, "-m", "horovod_dpsgd.console", "predict", "runs/sites", PHOTO]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert "warning" not in done.stderr, done.stderr
    return done.stdout


Path("runs").mkdir()
for host in HOSTS:
    Path(host).mkdir()
    subprocess.run([*on_host(host), "mount", "--bind", host, "runs"], check=True)

train(HOSTS, saves=1)
train(["host2"], "--resume-average", saves=4)
assert not set(steps_on("host1")) & set(steps_on("host2"))
refused()
train(HOSTS, "--resume-average", saves=1)
shutil.rmtree("host1/sites")
refused()
train(HOSTS, "--resume-average", saves=1)
shutil.rmtree("host2/sites")
train(HOSTS, "--resume-average")
predictions = list(map(predict, HOSTS))
assert predictions[0] and predictions[0] == predictions[1], predictions
print(predictions[0])
