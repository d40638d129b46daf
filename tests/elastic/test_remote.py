"""`horovod-dpsgd elastic -H`, without training. two_hosts/lost_host.py trains over a real sshd."""

import json
import sys
from argparse import ArgumentTypeError

import pytest
from conftest import HUNG, REPOSITORY, run

from horovod_dpsgd.elastic import agent, hostfile

# It runs the command here, like sshd with a bare environment. The host "down" never answers
SSH = """#!/bin/sh
while [ $# -gt 2 ]; do shift; done
[ "$1" = -G ] && exec echo hostname 127.0.0.1
[ "$1" = down ] && echo No route to host >&2 && exit 255
printf 'Welcome'
cd / && exec env -i XDG_STATE_HOME="$XDG_STATE_HOME" PATH=/usr/bin:/bin sh -c "$2"
"""
SCRIPT = """
import json, os, sys
from horovod_dpsgd.job.elastic import records
records.Record(os.environ["DPSGD_RECORD"]).set(records.FOUND_JOB)
seen = [os.environ.get(name) for name in ("DPSGD_PLACE", "RANK", "DPSGD_PLACES", "ONE", "TWO", "THREE")]
os.write(1, json.dumps([*seen, *sys.argv[2:]]).encode() + b"\\n")
sys.exit(int(sys.argv[1]))
"""


@pytest.fixture
def command(tmp_path):
    (tmp_path / "ssh").write_text(SSH)
    (tmp_path / "ssh").chmod(0o755)
    (tmp_path / "script.py").write_text(SCRIPT)
    env = {"PATH": f"{tmp_path}:/usr/bin:/bin", "XDG_STATE_HOME": str(tmp_path), "ONE": "a 'b'", "THREE": "local"}

    def start(options, *arguments, status):
        words = [sys.executable, "-m", "horovod_dpsgd.elastic", *options.split(), str(tmp_path / "script.py")]
        return run([*words, *arguments], HUNG, status, env=env)

    return start


def test_unlike_hosts_get_equal_learners_and_the_arguments_as_typed(command):
    arguments = ["two words", "'\"$HOME;`x`\\", "", "-H", "--learners=3", "é\n"]
    done = command("-H a:8,me@b:4 -x ONE -x TWO=x=y", "0", *arguments, status=0)
    expected = [
        f"[{host}] " + json.dumps([str(place), str(rank), "3", "a 'b'", "x=y", None, *arguments])
        for place, host in enumerate(["a", "a", "me@b"])
        for rank in range(4)
    ]
    assert sorted(line for line in done.stdout.splitlines() if "listen at" not in line) == expected


@pytest.mark.parametrize("status", [0, 2, 7])
def test_the_exit_status_is_the_jobs_although_a_host_is_unreachable(command, status):
    done = command("-H down,a --max-restarts 0", str(status), status=status)
    assert done.stderr.count("down is unreachable, and is tried again: No route to host") == 1


def test_a_job_without_any_host_fails(command):
    assert "no host is left" in command("-H down", status=1).stderr


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ("-H a:8,b:4 --ranks-per-learner 8", "does not divide the 4 slots of b"),
        ("-H a --places 4", "--places follows from the hosts"),
        ("-H a -x UNSET", "not set"),
        ("--learners 1 -x ONE", "need -H"),
        ("--hostfile missing", "No such file"),
        ("--attach unknown", "no job unknown"),
    ],
)
def test_bad_options_are_refused_in_one_line(command, options, reason):
    (line,) = command(options, status=2).stderr.splitlines()
    assert reason in line


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_hostfiles_of_all_launchers_are_read(tmp_path, encoding):
    text = "# rack 1\r\na slots=2 max_slots=4\r\n\r\nb:3  # MPICH\nc\nc\n me@d\tslots = 5\n[fd00::1]:6"
    (tmp_path / "hosts").write_bytes(text.encode(encoding))
    assert hostfile.from_file(tmp_path / "hosts") == {"a": 2, "b": 3, "c": 2, "me@d": 5, "fd00::1": 6}
    assert hostfile.from_file(REPOSITORY / "hostfiles/two-hosts.txt") == {"host1": 8, "host2": 8}


@pytest.mark.parametrize("text", ["", "a:0", "a:x", "a b", "a slot=8", "-v"])
def test_a_malformed_host_is_refused(text):
    with pytest.raises(ArgumentTypeError):
        hostfile.from_list(text)


@pytest.mark.parametrize(("own", "more"), [("127.0.1.1", []), ("192.0.2.1", ["--advertise=192.0.2.1"])])
def test_a_host_listens_where_it_reaches_the_others_whatever_its_name_means(monkeypatch, own, more):
    monkeypatch.setattr(agent, "_resolved", {"a": own, "b": "192.0.2.2", "localhost": "127.0.0.1"}.get)
    monkeypatch.setattr(agent.options, "own_address", lambda meet, _: {"b": "10.0.0.1"}[meet[0].host])
    monkeypatch.setattr(agent.options, "is_own", lambda address: address.startswith(("127.", "10.")))
    request = agent.Request("job", ["localhost", "a", "b"], 1, 7, [], {})
    assert agent.network_options(request) == ["--meet=b:7,10.0.0.1:7", *more]
