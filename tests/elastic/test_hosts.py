"""Hosts of an elastic job come back with an empty disk, with an old checkpoint, or under another address."""

import itertools
import json
import random
import shutil
import signal
import subprocess

import pytest
import torch
from conftest import find_program
from support.elastic_jobs import PATIENCE, Job
from support.elastic_networks import SECRET

from horovod_dpsgd.elastic.__main__ import free_address
from horovod_dpsgd.system import launching

pytestmark = [pytest.mark.mpi, pytest.mark.slow]  # `make test` simulates hosts that return empty or retire

PROGRAM = find_program("elastic_host.py")


class Host:
    """A launcher with one learner, which has a loopback address and a folder of its own."""

    def __init__(self, job, keywords, port, meet=None, disk_of=None, is_isolated=False):
        self.job, self.address = job, f"127.0.0.{len(job.commands) + 1}"
        self.folder = job.folder / self.address
        self.folder.mkdir()
        (self.folder / "steps").touch()
        if disk_of:
            shutil.copytree(disk_of.folder / "checkpoints", self.folder / "checkpoints")
        if is_isolated:  # the host of --meet is back at its address, and starts before the job finds it
            self.address = meet
            (self.folder / "isolated").touch()
        options = f"--learners 1 --places 2 --listen {self.address} --meet {meet or self.address}:{port}"
        words = [job.python, "-m", "horovod_dpsgd.elastic", *options.split(), str(PROGRAM), json.dumps(keywords)]
        with open(job.folder / "log", "a") as log:
            env = launching.environment() | {"DPSGD_SECRET": SECRET}
            self.command = subprocess.Popen(words, cwd=self.folder, stdout=log, stderr=log, env=env)
        job.commands.append(self.command)

    def steps(self):
        return [json.loads(line) for line in (self.folder / "steps").read_text().split("\n")[:-1]]

    def train(self, batches, partners):
        before = len(self.steps())
        self.job.until(lambda: sum(line["partners"] == partners for line in self.steps()[before:]) >= batches)

    def kill(self):
        self.command.kill()
        self.command.wait()

    def saved(self):
        return max(path.name for path in self.folder.glob("checkpoints/checkpoint-*.pt"))


@pytest.mark.parametrize("asynchronous", [False, True])
def test_returning_hosts_never_set_the_job_back_and_saves_go_on(loaded_python, tmp_path, asynchronous):
    chance = random.Random(98 + asynchronous)
    returns = chance.sample(["empty", "old checkpoint"] * 4, 8)
    with Job(loaded_python, tmp_path) as job:
        common = job, {"asynchronous": asynchronous}, free_address().port
        hosts = [Host(*common)]
        hosts[0].train(300, partners=0)
        hosts.append(Host(*common, meet=hosts[0].address))
        hosts[1].train(60, partners=1)
        for fault in [*returns, *["new address"] * 6]:
            index = chance.randrange(2) if fault == "new address" else 0
            victim, survivor = hosts[index], hosts[1 - index]
            seen = len(survivor.steps())
            victim.kill()
            survivor.train(chance.randint(20, 60), partners=0)
            if fault == "new address":
                hosts[index] = Host(*common, meet=survivor.address)
            else:
                hosts[index] = Host(*common, victim.address, None if fault == "empty" else victim, is_isolated=True)
                hosts[index].train(3, partners=0)
                (hosts[index].folder / "isolated").unlink()
            hosts[index].train(30, partners=1)
            saved = survivor.saved()
            job.until(lambda: survivor.saved() > saved)  # noqa: B023
            weights = [line["weight"] for line in survivor.steps()[seen:]]
            assert max(before - after for before, after in itertools.pairwise(weights)) < 40, fault
        step = survivor.steps()[-1]["step"]
        survivor.command.terminate()
        assert survivor.command.wait(PATIENCE) == 128 + signal.SIGTERM
    assert max(torch.load(path)["step"] for path in survivor.folder.glob("checkpoints/*.pt")) >= step
    assert job.log.count("it takes their state") == len(returns) and "has seen more training" not in job.log
