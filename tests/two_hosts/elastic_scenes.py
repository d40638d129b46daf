"""What test_elastic.py does on host1: python elastic_scenes.py SCENE PYTHON FOLDER NUMBER."""

import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
from support.elastic_jobs import PATIENCE, Job

SWITCH = ["nsenter", "--target", "1", "--net"]  # process 1 of the emulated world has the switch
MEET = ["--meet", "host1:29400"]


def host2():
    """Returns the words that run a command on host2, with this environment."""
    pid = re.search(r"host2 (\d+)", (Path(os.environ["HOME"]) / "started").read_text())[1]
    return ["nsenter", "--target", pid, "--net", "--uts"]


def cable(*state):
    subprocess.run([*SWITCH, "ip", "link", "set", "port2", *state], check=True)


def cut(job, seconds):
    """Both halves train on while all packets vanish, and are one job afterwards. Then host1 loses all its learners."""
    options = [*MEET, "--places", 4, "--learners", 2, "--silence", 10 if seconds else 2]
    job.start(*options)
    job.until_together(0, 1)
    job.start(*options, before=host2())
    before = [news["pid"] for news in job.until_together(0, 1, 2, 3)]
    cable("nomaster")
    time.sleep(seconds)
    job.until_together(0, 1)
    job.until_together(2, 3)
    job.write("0.forward", 1)  # so that one half is behind
    job.until_together(0, 1)
    cable("master", "switch")
    mended = time.monotonic()
    assert [news["pid"] for news in job.until_together(0, 1, 2, 3)] == before
    print(f"one job {time.monotonic() - mended:.1f} s after the cut")
    job.signal(signal.SIGKILL, 0, 1)
    assert [news["pid"] for news in job.until_together(0, 1, 2, 3, gone=before[:2])][2:] == before[2:]
    job.finish(0, 1, 2, 3)


def example(job, hosts):
    """The example's four learners are killed one after the other. Then the job is stopped, and resumed to its end."""

    def start(epochs):
        job.script = lambda: ["examples/elastic.py", str(epochs), str(job.folder / "kept")]
        for before in [[], host2()][:hosts]:
            job.start(*MEET, "--places", 4, "--learners", 4 // hosts, "--min-learners", 4, before=before)
        return job.commands[-hosts:]

    def logged_epoch():
        return max(map(int, re.findall(r"epoch (\d+) of", job.log)), default=0)

    commands = start(10**6)  # how many epochs pass until four learners are replaced depends on the machine
    job.until(logged_epoch)  # --min-learners lets none train before all four do
    learners = [each for command in commands for each in psutil.Process(command.pid).children()]
    for number, learner in enumerate(learners):
        learner.kill()
        job.until(lambda number=number: job.log.count("joins the job") > number)
    epoch = logged_epoch()
    job.until(lambda: logged_epoch() > epoch)
    for command in commands:
        command.terminate()
    assert [command.wait(PATIENCE) for command in commands] == [128 + signal.SIGTERM] * hosts, job.log
    assert [command.wait(PATIENCE) for command in start(logged_epoch() + 20)] == [0] * hosts, job.log
    assert "resuming after step" in job.log, job.log
    print(job.log)


def fine_tune(job, steps):
    """Trainer on two hosts of two ranks each, asynchronous and compressed, through the death of a rank."""
    os.environ["HF_HUB_OFFLINE"] = "1"  # these hosts reach no hub, and each request would be retried
    (text := job.folder / "text").write_text("".join(f"Whale {number} sails north. " for number in range(300)))
    options = [f"--steps={steps}", "--block-size=8", f"--output={job.folder}", "--asynchronous", "--compression=64"]
    victim = "tests/script/elastic/programs/elastic_victim.py"
    job.script = lambda: [victim, job.folder, "examples/fine_tune.py", text, *options]
    for before in [], host2():
        job.start(*MEET, "--places", 2, "--learners", 1, "--ranks-per-learner", 2, "--min-learners", 2, before=before)
    assert [command.wait(5 * PATIENCE) for command in job.commands] == [0, 0], job.log
    assert (job.folder / "back").exists() and (job.folder / "adapter_model.safetensors").exists(), job.log
    print(job.log)


if __name__ == "__main__":
    assert os.uname().nodename == "host1", "this changes the network: it is for emulated hosts only"
    os.environ["DPSGD_SECRET"] = os.urandom(16).hex()  # so that the links between the hosts are encrypted
    with Job(*sys.argv[2:4]) as job:
        {"cut": cut, "example": example, "fine_tune": fine_tune}[sys.argv[1]](job, int(sys.argv[4]))
