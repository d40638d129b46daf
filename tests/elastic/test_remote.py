"""`horovod-dpsgd elastic -H`, without training. two_hosts/lost_host.py trains over a real sshd."""

import getpass
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from argparse import ArgumentTypeError, Namespace

import pytest
from conftest import HUNG, REPOSITORY, environment, run

from horovod_dpsgd.elastic import __main__ as launcher
from horovod_dpsgd.elastic import agent, hostfile, plan, remote, ssh

# It runs the command here, like sshd with a bare environment. Some hosts fail as their names say
SSH = """#!/bin/sh
while [ $# -gt 2 ]; do shift; done
case $1 in
    -G) exec echo hostname 127.0.0.1 ;;
    down) echo No route to host >&2; exit 255 ;;
    mistyped) echo ssh: Could not resolve hostname mistyped >&2; exit 255 ;;
    locked) echo 'me@locked: Permission denied (publickey).' >&2; exit 255 ;;
    bare) echo 'env: python: No such file or directory' >&2; exit 127 ;;
esac
printf 'Welcome'
cd / && exec env -i XDG_STATE_HOME="$XDG_STATE_HOME" PATH=/usr/bin:/bin sh -c "$2"
"""
ELASTIC = [sys.executable, "-m", "horovod_dpsgd.elastic"]
SCRIPT = """
import json, os, sys
from horovod_dpsgd.job.elastic import records
records.Record(os.environ["DPSGD_RECORD"]).set(records.FOUND_JOB)
seen = [os.environ.get(name) for name in ("DPSGD_PLACE", "RANK", "DPSGD_PLACES", "ONE", "TWO", "CUDA_VISIBLE_DEVICES")]
os.write(1, json.dumps([*seen, *sys.argv[2:]]).encode() + b"\\n")
sys.exit(int(sys.argv[1]))
"""
# The learner at place 0 waits for a signal, after it has begun to train if the first argument says so
WAITING = """
import os, signal, sys
from horovod_dpsgd.job.elastic import records
if os.environ["DPSGD_PLACE"] != "0":
    sys.exit(2)
if sys.argv[1:] == ["trains"]:
    records.Record(os.environ["DPSGD_RECORD"]).set(records.HAS_STATE)
print("has started")
signal.pause()
"""


@pytest.fixture
def command(tmp_path, monkeypatch):
    (tmp_path / "ssh").write_text(SSH)
    (tmp_path / "ssh").chmod(0o755)
    (tmp_path / "script.py").write_text(SCRIPT)
    (tmp_path / "waiting.py").write_text(WAITING)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.path.dirname(sys.executable)}:/usr/bin:/bin")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    env = {"ONE": "a 'b'", "CUDA_VISIBLE_DEVICES": "5", "LARGER_THAN_A_PIPE": "x" * 100_000}

    def start(options, *arguments, status):
        return run([*ELASTIC, *options.split(), str(tmp_path / "script.py"), *arguments], HUNG, status, env=env)

    return start


def printed(done):
    return sorted(line for line in done.stdout.splitlines() if "listen at" not in line)


def stored_text(folder):
    return "".join(path.read_text() for path in folder.glob("horovod_dpsgd/*/*") if path.suffix != ".log")


def planned_job(*words):
    return remote.RemoteJob(plan.create_job(launcher._parser().parse_args(list(map(str, words))), 29400), is_new=True)


def test_unlike_hosts_get_equal_learners_and_the_arguments_as_typed(command):
    arguments = ["two words", "'\"$HOME;`x`\\", "", "-H", "--learners=3", "é\n"]
    done = command("-H a:8,me@b:4 -x ONE -x TWO=x=y", "0", *arguments, status=0)
    expected = [
        f"[{host}] " + json.dumps([str(place), str(rank), "3", "a 'b'", "x=y", None, *arguments])
        for place, host in enumerate(["a", "a", "me@b"])
        for rank in range(4)
    ]
    assert printed(done) == expected


def test_the_words_of_horovodrun_start_the_same_processes_with_the_same_variables(command, tmp_path):
    done = command("-np 2 --hosts localhost:1,b:4,unused:4 python3 -u -W ignore", "0", status=0)
    assert printed(done) == [
        """[b] ["1", "0", "2", "a 'b'", null, null]""",
        """[localhost] ["0", "0", "2", "a 'b'", null, "5"]""",
    ]
    assert "uses only localhost:1,b:1" in done.stderr and "CUDA_VISIBLE_DEVICES=5 applies only to this" in done.stderr
    assert "localhost" in stored_text(tmp_path) and "a 'b'" not in stored_text(tmp_path)
    assert not list(tmp_path.glob("horovod_dpsgd/*/secret"))


def test_a_host_names_its_own_variables_that_are_replaced_without_x(command, tmp_path):
    (tmp_path / "ssh").write_text(SSH.replace("env -i", "env -i ONE=private TWO=2 THREE=3 SHLVL=77"))
    done = command("-H a -x TWO=other", "0", status=0)
    assert "replace this host's own ONE. " in done.stdout and "private" not in done.stdout


def test_a_host_takes_its_own_folder_for_one_that_it_cannot_use_unless_x_names_that(command, monkeypatch):
    monkeypatch.setenv("HF_HOME", "/dev/null/hf")
    monkeypatch.setenv("TORCH_HOME", "/dev/null/torch")
    done = command("-H a -x TORCH_HOME", "0", status=0)
    assert "cannot use HF_HOME=/dev/null/hf" in done.stdout and "TORCH_HOME" not in done.stdout


def test_without_hosts_np_counts_the_processes_of_this_host(command, loaded_python):
    done = command(f"--num-proc 2 {loaded_python}", "0", status=0)
    assert [json.loads(line)[0] for line in printed(done)] == ["0", "1"]


@pytest.mark.parametrize(
    ("name", "content", "mode", "is_script"),
    [
        ("train.py", "#!/bin/sh", 0o755, True),
        ("train", "print()", 0o644, True),
        ("train", "#!/usr/bin/env python3", 0o755, True),
        ("package/__main__.py", "", 0o644, True),
        ("python/module.py", "", 0o644, False),
        ("train.sh", "#!/bin/sh", 0o755, False),
    ],
)
def test_only_a_script_runs_with_this_python(command, tmp_path, monkeypatch, name, content, mode, is_script):
    (path := tmp_path / name).parent.mkdir(exist_ok=True)
    path.write_text(content)
    path.chmod(mode)
    monkeypatch.chdir(tmp_path)
    args = Namespace(script=name.partition("/")[0], module=False, arguments=["-m", "x"])
    assert launcher._command(launcher._parser(), args) == [*[sys.executable] * is_script, args.script, "-m", "x"]


def test_python_starts_with_the_paths_that_it_needs_and_no_token_is_on_a_command_line(monkeypatch):
    monkeypatch.setenv("LD_LIBRARY_PATH", "/modules/lib")
    monkeypatch.setenv("HF_TOKEN", "private")
    line = plan._agent_line(variables := plan._forwarded_variables([]))
    assert " LD_LIBRARY_PATH=/modules/lib " in line and "private" not in line and variables["HF_TOKEN"] == "private"


@pytest.mark.parametrize("status", [0, 2, 7])
def test_the_exit_status_is_the_jobs_although_a_host_is_unreachable(command, status):
    done = command("-H down,a --max-restarts 0", str(status), status=status)
    assert done.stderr.count("down is unreachable, and is tried again: No route to host") == 1
    assert done.stderr.endswith("the job has ended without down: No route to host\n") == (status == 0)


def test_min_learners_allows_a_start_without_a_host_that_refuses_the_login(command):
    done = command("-H locked,a --min-learners 1", "0", status=0)
    assert done.stderr.endswith("the job has ended without locked: me@locked: Permission denied (publickey).\n")


def test_a_job_that_another_command_has_stopped_is_not_started_again(command, tmp_path):
    def start(*words):
        output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        return subprocess.Popen([*ELASTIC, *words], env=environment() | {"TOKEN": "private"}, **output)

    with start("-H", "a", tmp_path / "waiting.py") as first:
        job = re.search(r"job (\S+) has", first.stdout.readline())[1]
        assert "[a] has started\n" in first.stdout and "private" in stored_text(tmp_path)
        with start("--attach", job) as second:
            assert "[a] has started\n" in second.stdout
            second.terminate()
            assert second.wait(HUNG) == 143
        try:
            assert first.wait(HUNG) == 143 and "private" not in stored_text(tmp_path)
        finally:
            first.terminate()


@pytest.mark.parametrize("has_begun", [False, True])
def test_a_host_that_refuses_its_input_calls_off_only_a_start(command, tmp_path, monkeypatch, capfd, has_begun):
    job, received = planned_job("-H", "a,b", tmp_path / "waiting.py", *["trains"] * has_begun), []
    poll = job._poll_hosts

    def poll_and_end_the_grace():
        poll()
        if job._refused_at and job._has_begun == has_begun:
            monkeypatch.setattr(remote, "REFUSAL_GRACE", -1)
            job._call_off_refused_start()
            received.append(signal.SIGTERM)

    monkeypatch.setattr(remote, "REFUSAL_GRACE", HUNG)
    monkeypatch.setattr(job, "_poll_hosts", poll_and_end_the_grace)
    assert job.supervise(received) == 2
    assert ("does not begin without b" in capfd.readouterr().err) != has_begun


def test_a_silent_host_is_lost_and_then_tried_without_the_shared_connection(tmp_path, monkeypatch):
    """This ssh never ends by itself, as when it shares a connection whose other end has vanished."""
    (tmp_path / "ssh").write_text(f"#!/bin/sh\necho '{agent.ATTACHED}0'\nexec sleep {HUNG}")
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(remote, "SILENCE", 0.1)
    host = remote.Host("a", 1, ["ssh", "a", "agent"], ["job", ["a"], 0, 7, [], {}])
    for words in (["ssh", "a", "agent"], ["ssh", "-oControlPath=none", "a", "agent"]):
        host.connect({})
        assert host.process.args == words and host.read() is None and host.check_heartbeat(has_output=True) is None
        time.sleep(remote.SILENCE)
        assert host.check_heartbeat(has_output=False) == (255, "no answer for 0.1 s")


@pytest.mark.skipif(not shutil.which("ssh"), reason="needs ssh")
@pytest.mark.parametrize(
    ("name", "setting", "way"),
    [
        ("a", "", "accepts a new key"),
        ("a", "StrictHostKeyChecking no", "accepts a new key"),
        ("a", "StrictHostKeyChecking yes", "ssh"),
        ("a", "StrictHostKeyChecking ask", "ssh"),
        ("a", "HostName 127.0.0.1", "accepts a new key"),
        ("own", "", "local"),
        ("a", "HostName own", "local"),
        ("own", "Port 2222", "accepts a new key"),
        ("own", "ProxyCommand false", "accepts a new key"),
        (f"not-{getpass.getuser()}@own", "", "accepts a new key"),
    ],
)
def test_the_way_to_a_host_follows_the_users_settings(tmp_path, monkeypatch, name, setting, way):
    (tmp_path / "config").write_text(setting)
    (tmp_path / "ssh").write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {tmp_path}/config "$@"')
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(ssh, "resolve", {"own": "10.0.0.1", "a": "10.0.0.2", "127.0.0.1": "127.0.0.1"}.get)
    monkeypatch.setattr(ssh.options, "is_own", lambda address: address != "10.0.0.2")
    route = ssh.route_to(name)
    assert way == ("local" if route.is_local else "accepts a new key" if ssh.ACCEPT_NEW_KEY in route.shell else "ssh")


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
        ("--min-learner 1 -H a", "unknown option --min-learner (did you mean --min-learners?)"),
        ("-np 3 -H a,b", "more than the 2 slots"),
        ("-np 3 --ranks-per-learner 2", "-np 3 differs"),
        ("-H a:8,b:8 --min-learners 16", "16 learners do not fit into 2 places"),
        ("-H a pyhton", "no script pyhton"),
        ("-H a,mistyped", "Could not resolve hostname mistyped (--min-learners 1 allows"),
        ("-H a,locked --min-learners 2", "Permission denied (publickey)"),
        ("-H a,bare", "bare cannot start: env: python: No such file"),
    ],
)
def test_bad_options_are_refused_in_one_line(command, tmp_path, options, reason):
    (line,) = command(options, status=2).stderr.splitlines()
    assert reason in line and not (tmp_path / "horovod_dpsgd").exists()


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
    monkeypatch.setattr(agent, "resolve", {"a": own, "b": "192.0.2.2", "localhost": "127.0.0.1"}.get)
    monkeypatch.setattr(agent.options, "own_address", lambda meet, _: {"b": "10.0.0.1"}[meet[0].host])
    monkeypatch.setattr(agent.options, "is_own", lambda address: address.startswith(("127.", "10.")))
    request = agent.LaunchRequest("job", ["localhost", "a", "b"], 1, 7, [], {})
    assert agent.network_options(request) == ["--meet=b:7,10.0.0.1:7", *more]
