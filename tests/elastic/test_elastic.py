"""Elastic jobs on one host. Those on two are in two_hosts/test_elastic.py."""

import json
import os
import re
import signal
import socket
import sys
from contextlib import suppress

import numpy as np
import psutil
import pytest
from conftest import HUNG, find_program, run, slow
from support.elastic_jobs import Job

from horovod_dpsgd.elastic.__main__ import free_address

pytestmark = pytest.mark.mpi
COMMAND = ["-m", "horovod_dpsgd.elastic"]


@pytest.fixture
def job(loaded_python, tmp_path):
    with Job(loaded_python, tmp_path) as job:
        yield job


def pids(everyone):
    return [news["pid"] for news in everyone]


@pytest.mark.parametrize(
    "keywords",
    [
        slow({"rescale_updates": True}),
        {"rescale_updates": True, "compression": 2},
        {"topology": "ring", "compression": "bfloat16", "local_steps": 3, "mixing_delay": 1, "outer_lr": 0.7},
    ],
    ids=["rescaled", "coded", "all ways of mixing"],
)
def test_without_faults_it_computes_what_a_fixed_group_does(loaded_python, torchrun, keywords):
    script = [str(find_program("elastic_or_fixed.py")), json.dumps(keywords)]
    jobs = run([loaded_python, *COMMAND, "--learners", "3", *script], HUNG, 0), torchrun(3, *script)
    elastic, fixed = (sorted(map(json.loads, re.findall("result (.*)", done.stdout))) for done in jobs)
    assert [numbers[:2] for numbers in elastic] == [[0, 15], [1, 15], [2, 15]]
    np.testing.assert_allclose(elastic, fixed, atol=1e-6)
    assert jobs[0].stderr == ""


def test_the_others_go_on_wherever_learners_die(job, soak):
    job.start("--learners", 4)
    before = pids(job.until_together(0, 1, 2, 3))
    more = ["0.forward", "1.backward", "3.update", "1.forward 2.forward", "0.forward 1.forward 2.forward"]
    for orders in [
        *(more if soak else ()),  # then each learner dies alone, and so does the one with the rendezvous port
        "2.weights", "0.mean",
        "3.request 3.forward",  # its successor dies while it joins
        "any.reply 1.forward",  # who hands the weights over dies in the middle
    ]:  # fmt: skip
        for order in orders.split():
            job.write(order)
        job.until(lambda orders=orders: not any((job.folder / order).exists() for order in orders.split()))
        victims = {order.partition(".")[0] for order in orders.split()}
        after = pids(job.until_together(0, 1, 2, 3, gone=[before[int(k)] for k in victims - {"any"}]))
        assert len({*before} - {*after}) == len(victims), orders
        before = after
    job.finish(0, 1, 2, 3)


def test_when_all_die_the_job_begins_from_the_newest_checkpoint(job):
    job.start("--learners", 2, "--silence", 2, local_steps=2, mixing_delay=1)
    before = pids(job.until_together(0, 1))
    job.signal(signal.SIGSTOP, 0)
    saved = job.until_together(1)[0]["step"]  # only by learner 1: learner 0's checkpoint is older
    job.signal(signal.SIGKILL, 1, 0)
    first, second = job.until_together(0, 1, gone=before)
    assert first["began"] == second["began"] >= saved


def test_a_slow_learner_is_waited_for_and_a_stopped_one_comes_back(job, soak):
    job.start("--learners", 3, "--silence", 3, topology="ring")
    before = pids(job.until_together(0, 1, 2))
    job.write("1.backward", 30 if soak else 4)
    job.until(lambda: not (job.folder / "1.backward").exists())
    assert all(news["own_steps"] == news["step"] for news in job.until_together(0, 1, 2))
    assert "lost" not in job.log

    job.signal(signal.SIGSTOP, 0)
    job.until(lambda: job.news(1)["step"] > job.news(0)["step"] + 60)
    job.signal(signal.SIGCONT, 0)
    stopped, *others = after = job.until_together(0, 1, 2)
    assert pids(after) == before and "silent for 3 s" in job.log
    assert stopped["own_steps"] < stopped["step"] and all(news["own_steps"] == news["step"] for news in others)


def test_a_learner_that_hangs_is_replaced(job):
    job.start("--learners", 2, stall_timeout=2)
    healthy, hung = pids(job.until_together(0, 1))
    job.write("1.forward", 1000)
    assert pids(job.until_together(0, 1, gone=[hung]))[0] == healthy
    assert "learner 1 ends: others have waited" in job.log


def test_deaths_leave_nothing_behind(job, soak):
    def held_after(deaths):
        for death in range(deaths):
            victim = job.news(1 + death % 2)["pid"]
            if soak and death % 10 == 9:  # without a word, as when a host vanishes
                os.kill(victim, signal.SIGSTOP)
                job.until_together(0, 1)
            os.kill(victim, signal.SIGKILL)
            job.until_together(0, 1, 2, gone=[victim])
        looks = [job.until_together(0, 1, 2)[0] for _ in range(3)]  # one may count a rendezvous connection
        return {key: min(news[key] for news in looks) for key in ("pid", "threads", "files", "memory")}

    job.write("measure")
    job.start("--learners", 3, "--silence", 2 if soak else 10)
    job.until_together(0, 1, 2)
    before, after = held_after(10 if soak else 2), held_after(200 if soak else 4)
    print(before, after)
    assert after["pid"] == before["pid"]
    assert after["threads"] <= before["threads"] + 1 and after["files"] <= before["files"] + 1  # the rendezvous port
    assert after["memory"] < before["memory"] + 6 * 2**20  # 200 states are 29 MB


def test_who_is_let_in_and_where_learners_listen(job, loaded_python, soak):
    meet = free_address()._replace(host="127.0.0.2")
    options = ["--learners", 1, "--places", 3, "--meet", meet, "--listen"]
    job.start(*options, "127.0.0.2")
    job.until_together(0)
    job.start(*options, "127.0.0.3")
    for pid, host in zip(pids(job.until_together(0, 1)), ["127.0.0.2", "127.0.0.3"], strict=True):
        assert {each.laddr.ip for each in psutil.Process(pid).net_connections() if not each.raddr} == {host}

    with socket.create_connection(meet, HUNG) as browser, suppress(ConnectionResetError):
        browser.sendall(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
        browser.makefile("rb").read()  # until the learner hangs up
    by_hand = {"DPSGD_MEET": str(meet), "DPSGD_PLACES": "3", "DPSGD_JOB": str(meet)}
    for place, keywords, line in [
        ("1", {}, "place 1 is taken"),
        ("2", {"inputs": 9}, "the model of learner 2 is not that of the job"),
        ("2", {"seed": 1}, "the topology of learner 2 is not that of the job"),
        ("2", {"asynchronous": True}, "the option asynchronous of learner 2 is not that of the job: True instead of"),
        ("2", {"mixing_strength": 0.5}, "the option mixing_strength of learner 2 is not that of the job"),
    ][: None if soak else 2]:
        done = run([loaded_python, *job.script(**keywords)], HUNG, 1, env=by_hand | {"DPSGD_PLACE": place})
        assert line in done.stderr
    other = run([loaded_python, *job.script(seed=1)], HUNG, 2, env=by_hand | {"DPSGD_JOB": ""})
    assert "its script has other arguments" in other.stderr and f"--job '{meet}'" in other.stderr
    job.finish(0, 1)
    late = run([loaded_python, *job.script()], HUNG, 0, env=by_hand | {"DPSGD_DONE": str(job.folder / "0.result")})
    assert "the job has ended" in late.stderr


def test_what_cannot_work_says_so(loaded_python):
    done = run([loaded_python, *COMMAND, "--learners", "1", str(find_program("elastic_refusals.py"))], HUNG, 0)
    assert "register_state(scheduler)" in done.stderr


@pytest.mark.parametrize(("status", "starts"), [(0, 1), (1, 3), (2, 1), (3, 1)])
def test_a_script_that_fails_is_given_up(tmp_path, status, starts):
    (tmp_path / "train.py").write_text(f"import sys; print(*sys.argv[1:]); sys.exit({status})")
    words = ["--learners", "1", "--max-restarts", "2", str(tmp_path / "train.py"), "--learners", "7"]
    done = run([sys.executable, *COMMAND, *words], HUNG, status or 1)
    assert done.stdout == "--learners 7\n" * starts and ("without joining the job" in done.stderr) == (status == 0)


def test_the_command_ends_when_too_few_learners_are_left_to_begin(tmp_path):
    (tmp_path / "train.py").write_text("import os, signal; assert os.environ['LOCAL_RANK'] == '0'; signal.pause()")
    done = run([sys.executable, *COMMAND, "--learners", "2", str(tmp_path / "train.py")], HUNG, 1)
    assert "too few learners" in done.stderr


@pytest.mark.parametrize(
    ("words", "line"),
    [
        ("nothing.py", "there is no script"),
        ("--places 1 setup.py", "2 learners do not fit"),
        ("--places 4 setup.py", "need --meet"),
        ("--meet localhost:29400 setup.py", "--meet needs --places"),
        ("--places 4 --meet localhost setup.py", "is not HOST:PORT"),
        ("--places 4 --meet localhost:29400 --listen 0.0.0.0 setup.py", "one address of this host"),
        ("--places 4 --meet localhost:29400 --advertise localhost setup.py", "has no secret"),
    ],
)
def test_a_wrong_command_is_one_line(words, line):
    (said,) = run([sys.executable, *COMMAND, "--learners", "2", *words.split()], HUNG, 2).stderr.splitlines()
    assert line in said
