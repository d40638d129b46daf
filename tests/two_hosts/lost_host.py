"""A training program under `horovod-dpsgd elastic -H` loses a host. It runs on host1 of two emulated hosts.

lost_host.py whole-life FOLDER PYTHON            every way to lose, watch, stop and resume a job
lost_host.py STEP FOLDER TRAIN.py ARGUMENTS      host2 loses its power at STEP (0: never), for five seconds
"""

import json
import os
import re
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import psutil

from benchmarks.measurements.two_hosts.netns import on_host

folder = Path(sys.argv[2])
folder.mkdir(parents=True, exist_ok=True)
run, log, events = folder / "it's a run", folder / "log", folder / "events"
HOSTS = ["-H", "host1:1,host2:1", "--silence=4", f"--events={events}"]


def start(*words):
    with log.open("a") as file:
        return subprocess.Popen([sys.executable, "-m", "horovod_dpsgd.elastic", *words], stdout=file, stderr=file)


def lines(path):
    return list(map(json.loads, path.read_text().split("\n")[:-1])) if path.exists() else []


def step():
    return max((line["step"] for line in lines(run / "metrics.jsonl")), default=0)


def joins(host):
    return [line["step"] for line in lines(events) if (line["event"], line["host"]) == ("joined", host)]


def until(condition):
    deadline = time.monotonic() + 500
    while not condition():
        assert time.monotonic() < deadline and "Traceback" not in log.read_text(), log.read_text()
        time.sleep(0.1)


def until_more_steps():
    goal = step() + 10
    until(lambda: step() > goal)


def cut_power(while_off):
    network = os.readlink(f"/proc/{on_host('host2')[2]}/ns/net")
    subprocess.run([*on_host("host2"), "ip", "link", "set", "eth0", "down"], check=True)
    for process in psutil.process_iter():  # only those of the emulated hosts are visible
        with suppress(psutil.NoSuchProcess, FileNotFoundError, ProcessLookupError):
            if os.readlink(f"/proc/{process.pid}/ns/net") == network and process.cmdline()[:1] == [sys.executable]:
                process.kill()
    while_off()
    subprocess.run([*on_host("host2"), "ip", "link", "set", "eth0", "up"], check=True)


def whole_life(python):
    train = [python, "benchmarks/cv/train.py", "--synthetic", "--batch-size=64", "--jitter=30", "--eval-every=50"]
    train += ["--algo=adpsgd", "--topology=matching", "--log-every=5", "--output", run]
    command = start("-np", "2", *HOSTS, "-H", "localhost:1,host2:1", *train, "--max-steps=1000000")
    until_more_steps()
    secret = Path(re.search(r"--secret-file (\S+)", log.read_text())[1])
    assert not secret.parent.stat().st_mode & 0o077
    assert not any(secret.read_text() in str(process.info) for process in psutil.process_iter(["cmdline"]))
    cut_power(until_more_steps)
    until(lambda: "[host2] learner 1 joins" in log.read_text())
    assert re.search(r"host2 is lost.*host2 is back.*\[host2] learner 1 joins", log.read_text(), re.DOTALL)

    command.kill()  # and with it the connections
    until_more_steps()
    command = start("--attach", secret.parent.name)
    until(lambda: log.read_text().count("[host2] learner 1 joins") == 2)
    before = step()
    command.send_signal(signal.SIGINT)
    assert command.wait() == 130 and (len(joins("host1")), len(joins("host2"))) == (1, 2), log.read_text()
    assert start("--attach", secret.parent.name).wait() == 143

    last = step() + 60  # a host that never answers does not keep the others from starting
    hosts = ["-H", "host1,host2,10.77.0.3,10.77.0.4"]
    command = start(*HOSTS, *hosts, *train, "--resume", "auto", f"--max-steps={last}")
    assert command.wait() == 0 and "has ended without 10.77.0.3" in log.read_text(), log.read_text()
    assert joins("host1")[-1] >= before and json.loads((run / "result.json").read_text())["steps"] == last
    evaluated = [line["step"] for line in lines(run / "metrics.jsonl") if "heldout_loss" in line]
    assert evaluated == [*range(50, last, 50), last]


def measure(lost_at):
    command = start(*HOSTS, *sys.argv[3:], "--output", run)
    if lost_at:
        until(lambda: step() >= lost_at or command.poll() is not None)
        cut_power(lambda: time.sleep(5))
    assert command.wait() == 0, log.read_text()
    result = json.loads((run / "result.json").read_text())
    figures = {key: result[key] for key in ("task", "seed", "steps", "wall_seconds", "git")}
    lost = [line["step"] for line in lines(events) if line["event"] == "lost"]
    print(json.dumps(figures | {"loss": result["heldout"]["loss"], "lost_at": lost, "back_at": joins("host2")[1:]}))


whole_life(sys.argv[3]) if sys.argv[1] == "whole-life" else measure(int(sys.argv[1]))
