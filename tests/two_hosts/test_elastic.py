"""Elastic jobs on two hosts."""

import re
import sys
from pathlib import Path

import pytest
from conftest import HUNG, REPOSITORY
from support.hub import weights_or_skip

from benchmarks.measurements.two_hosts.netns import run_on_host1, sshd, why_not

pytestmark = [pytest.mark.mpi, pytest.mark.skipif(why_not() is not None, reason=why_not() or "")]


def scene(*arguments, program="elastic_scenes.py"):
    words = [sys.executable, Path(__file__).with_name(program), *arguments]
    env = {"PYTHONPATH": f"{REPOSITORY}:{REPOSITORY / 'tests'}"}
    done = run_on_host1(list(map(str, words)), HUNG, env=env, cwd=REPOSITORY)
    assert done.returncode == 0, done.stderr[-6000:]
    print(done.stdout)
    return done.stdout


def test_one_command_trains_through_a_lost_host_and_a_lost_terminal(loaded_python, tmp_path, soak):
    scene("whole-life", tmp_path, "python" if soak else loaded_python, program="lost_host.py")


@pytest.mark.skipif(not sshd(), reason="needs root and sshd")
def test_a_new_host_key_is_accepted_and_mistakes_are_refused_in_the_words_of_ssh(tmp_path):
    scene(tmp_path, program="first_contact.py")


def test_after_a_partition_there_is_one_job(loaded_python, tmp_path, soak):
    scene("cut", loaded_python, tmp_path, 60 if soak else 0)


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.parametrize("hosts", [1, 2])
def test_the_example_learns_while_its_learners_are_killed(tmp_path, hosts):
    (accuracy,) = re.findall(r"accuracy (\S+) %", scene("example", sys.executable, tmp_path, hosts))
    assert float(accuracy) > 96


@pytest.mark.slow
@pytest.mark.alone
def test_the_example_of_fine_tuning_trains_through_the_death_of_a_rank(tmp_path):
    weights_or_skip(model := "distilbert/distilgpt2")
    pytest.importorskip("transformers").AutoTokenizer.from_pretrained(model)  # the emulated hosts cannot download it
    printed = scene("fine_tune", sys.executable, tmp_path, 80)
    assert printed.count("ended by signal 9: a new learner starts") == 1
    ((before, after),) = re.findall(r"held-out loss (\S+) before, (\S+) after", printed)
    assert float(after) < float(before) - 1
