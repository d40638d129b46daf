"""Who is admitted, what callers are told, and `horovod-dpsgd status`. Learners and callers are all of this process."""

import asyncio
import json
import os
import socket
import sys
import time
from contextlib import ExitStack, suppress

import pytest
import torch
from conftest import HUNG, error_line, run
from elastic_networks import SECRET, Networks, in_thread, until

import horovod_dpsgd
from horovod_dpsgd.elastic.__main__ import free_address
from horovod_dpsgd.errors import MachineError, UserError
from horovod_dpsgd.job.elastic import mesh, network, options, status
from horovod_dpsgd.job.elastic.connection import Connection
from horovod_dpsgd.job.elastic.handshake import PROTOCOL, TOKEN, Handshake
from horovod_dpsgd.job.elastic.link import PREFIX
from horovod_dpsgd.job.elastic.options import Address, Options
from horovod_dpsgd.job.elastic.swap import WEIGHTS, Swap, advance


@pytest.fixture
def job(monkeypatch):
    """One learner that trains and has opened the door, and two empty places."""
    monkeypatch.setattr(network, "HEARTBEAT", 0.05)
    with Networks(3).add_training(1) as job:
        until(lambda: job[0].answers)
        yield job


def answer_to(address, data):
    """Returns all that a learner says before it hangs up."""
    said = b""
    with socket.create_connection(address, HUNG) as caller:
        caller.sendall(data)
        while more := caller.recv(4096):
            said += more
    return said


@pytest.mark.parametrize(
    ("data", "size"),
    [
        (b"GET / HTTP/1.0\r\n\r\n", 0),
        (PREFIX.pack(b"DPSGD/1\n", 2**26, 0), len(PROTOCOL) + TOKEN),
        (PROTOCOL + bytes(2 * TOKEN), len(PROTOCOL) + 2 * TOKEN),
    ],
    ids=["HTTP", "older version", "no proof"],
)
def test_a_stranger_gets_at_most_a_nonce(job, data, size):
    first, second = answer_to(job.door, data), answer_to(job[0].address, data)
    assert len(first) == len(second) == size and not any(first[len(PROTOCOL) + TOKEN :])
    assert first != second or not size


def test_a_proof_is_good_for_one_connection_and_one_role(job):
    """A listener without the secret returns the proof of a learner that calls it, and then tries it at the door."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = Address(*server.getsockname())
        caller = job.add(meet=[address])
        with server.accept()[0] as call:
            hello = call.recv(len(PROTOCOL) + TOKEN, socket.MSG_WAITALL)
            call.sendall(hello)
            proof = call.recv(TOKEN, socket.MSG_WAITALL)
            call.sendall(proof)
            assert call.recv(1) == b""
        until(lambda: address in caller.answers)
        assert "the secrets differ" in caller.answers[address]
    assert answer_to(job.door, hello + proof)[len(hello) :] == bytes(TOKEN)


@pytest.mark.parametrize(
    "data",
    [(2**31).to_bytes(4, "big"), b'\0\0\0\x13{"wants": "status"}' + bytes(TOKEN)],
    ids=["too long", "not signed"],
)
def test_a_greeting_is_checked_even_after_a_proof(job, data):
    async def call():
        with socket.create_connection(job.door) as caller:
            connection = Connection(caller)
            await Handshake(connection, SECRET, is_caller=True).authenticate()
            await connection.write(data)
            await connection.read(1)

    with pytest.raises(ConnectionError):
        asyncio.run(call())


def test_idle_callers_are_dropped_and_keep_nobody_out(job, monkeypatch):
    monkeypatch.setattr(mesh, "MOST_STRANGERS", 8)
    monkeypatch.setattr(mesh, "PATIENCE", 2 * HUNG)
    with ExitStack() as stack:
        idle = [stack.enter_context(socket.create_connection(job.door, HUNG)) for _ in range(40)]
        assert all(caller.recv(1) == b"" for caller in idle[:-8])
        job.add_training(1)
    monkeypatch.setattr(mesh, "PATIENCE", 0.05)
    assert answer_to(job.door, PROTOCOL[:3]) == b""


@pytest.mark.parametrize(
    ("other", "reason"),
    [
        ({"secret": "a guess"}, "the secrets differ"),
        ({"secret": ""}, "the secrets differ"),
        ({"job": "second"}, "its job is 'test with 3 places"),
        ({"places": 4}, "this one is 'test with 4 places"),
        ({}, "(version 9.9)"),
    ],
)
def test_a_learner_of_another_job_is_refused_and_both_say_why(job, caplog, monkeypatch, other, reason):
    if not other:
        monkeypatch.setattr(horovod_dpsgd, "__version__", "9.9")
    stranger = job.add(**other)
    until(lambda: "cannot join" in caplog.text and "a caller from 127.0.0.1 is refused" in caplog.text)
    assert reason in stranger.answers[job.door] and not stranger.peers and not job[0].peers


def test_a_learner_of_an_older_protocol_is_named(job):
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = Address(*server.getsockname())
        caller = job.add(meet=[address])
        with server.accept()[0] as call:
            call.sendall(PREFIX.pack(b"DPSGD/1\n", 2, 0) + b"{}")
            until(lambda: address in caller.answers)
            assert "another version" in caller.answers[address]


def test_other_arguments_are_named_once_on_both_sides(job, caplog, monkeypatch):
    job.add_training(1)
    assert not caplog.text
    monkeypatch.setattr(sys, "argv", ["train.py", "--lr", "3"])
    job.add_training(1)
    assert [sum(f"at {each.address}: the script" in line for line in caplog.messages) for each in job] == [1, 1, 1]


def test_hosts_that_never_answer_and_places_that_stay_empty_are_named(caplog, monkeypatch):
    door = free_address()
    absent = door._replace(host="127.0.0.2")
    with Networks(3, meet=[door, absent]).add_training(2) as job:
        until(lambda: absent in job[0].answers and isinstance(job[0].answers.get(door), set))
        monkeypatch.setattr(network, "FIRST_WARNING", 0)
        monkeypatch.setattr(network, "LONG_EMPTY", 0)
        until(lambda: "places [2] stay empty" in caplog.text)
    (line,) = [line for line in caplog.messages if "never answered" in line]
    assert f"{absent} of --meet has never answered (Connection refused), and places [2] are empty" in line


def test_a_message_may_take_longer_than_the_limit_for_silence(monkeypatch):
    """Learner 0's heartbeats are called by hand, with a byte of learner 1's message between any two."""
    monkeypatch.setattr(network, "HEARTBEAT", HUNG)
    with Networks(2, silence=2 * HUNG).add_training(2) as job:
        far, near = job[1].training()[0].link, job[0].training()[1].link
        far._socket.sendall(PREFIX.pack(PROTOCOL, 2, 100) + b"{}")
        for _ in range(5):
            job[0]._drop_silent()
            far._socket.sendall(b"1")
            until(lambda: near.silent == 0)
        assert job[0].peers
        for _ in range(3):
            with job[0].changed:
                job[0]._drop_silent()
        until(lambda: not job[0].peers)


@pytest.mark.parametrize("is_ahead", [False, True])
def test_a_turn_that_a_partner_skips_does_not_wait_for_a_heartbeat(monkeypatch, is_ahead):
    monkeypatch.setattr(network, "HEARTBEAT", 2 * HUNG)
    with Networks(2, silence=4 * HUNG).add_training(2) as job:
        if is_ahead:
            advance(job[1], WEIGHTS, [0])
        swap = Swap(job[0], WEIGHTS, [0], torch.ones(1), [1])
        if not is_ahead:
            until(lambda: job[1].training()[0].inbox)
            advance(job[1], WEIGHTS, [0])
        assert in_thread(swap.wait).result(HUNG) == {}


# Addresses


def has_ipv6():
    with suppress(OSError), socket.create_server(("::1", 0), family=socket.AF_INET6):
        return True
    return False


@pytest.mark.skipif(not has_ipv6(), reason="no IPv6 on the loopback interface")
def test_learners_meet_by_ipv6(monkeypatch):
    monkeypatch.setenv("DPSGD_MEET", meet := f"[::1]:{free_address().port}")
    monkeypatch.setenv("DPSGD_PLACES", "2")
    with Networks(**vars(Options.from_environment())).add_training(2) as job:
        assert str(job.door) == meet and str(job[1].address).startswith("[::1]:")


def test_learners_use_the_advertised_name_and_the_range_of_ports():
    door = free_address()
    with Networks(3, meet=[door], advertise="localhost", ports=range(door.port, door.port + 50)).add_training(2) as job:
        (address,) = job[0].peers
        assert address.host == "localhost" and door.port < address.port < door.port + 50
        taken = range(address.port, address.port + 1)
        assert "Address already in use" in error_line(MachineError, job.add, ports=taken)


@pytest.mark.parametrize(
    ("variables", "line"),
    [
        ({"MEET": "::1:29400"}, "[IPV6]:PORT"),
        ({"PORTS": "9-3"}, "is not a range of ports"),
        ({"PORTS": "29400"}, "needs one besides 29400"),
        ({"ADVERTISE": "host1:29400"}, "has a port"),
        ({"LISTEN": "0.0.0.0"}, "--advertise"),
        ({"SECRET_FILE": "/dev/null"}, "is empty"),
        ({"SECRET_FILE": "no such file"}, "cannot read the secret"),
    ],
)
def test_a_wrong_variable_is_one_line(monkeypatch, variables, line):
    for name, value in ({"MEET": "127.0.0.1:29400", "PLACES": "2", "SECRET": ""} | variables).items():
        monkeypatch.setenv(f"DPSGD_{name}", value)
    assert line in error_line(UserError, Options.from_environment)


@pytest.mark.parametrize(("secret", "is_short"), [("letmein", True), (SECRET, False), ("", False)])
def test_a_short_secret_is_accepted_with_a_warning(monkeypatch, caplog, secret, is_short):
    for name, value in {"MEET": "127.0.0.1:29400", "PLACES": "2", "SECRET": secret}.items():
        monkeypatch.setenv(f"DPSGD_{name}", value)
    assert options.Options.from_environment().secret == secret
    assert ("short enough to be guessed" in caplog.text) == is_short


def test_the_secret_is_read_without_its_newline_and_never_shown(tmp_path, job):
    (tmp_path / "secret").write_text(f"{SECRET}\n")
    assert options.read_secret(tmp_path / "secret") == SECRET and SECRET not in repr(job[0].options)
    (tmp_path / "secret").write_bytes(b"\xff\0a")
    assert os.fsencode(options.read_secret(tmp_path / "secret")) == b"\xffa"


# The command `status`


def test_status_shows_who_is_waited_for(job, monkeypatch, capsys):
    def learners():
        assert status.main(["--meet", str(job.door), "--json"]) == 0
        return json.loads(capsys.readouterr().out)["learners"]

    monkeypatch.setenv("DPSGD_SECRET", SECRET)
    job.add_training(1)
    until(lambda: job[1]._steps)
    job[1].note(step=7, checkpoint={"step": 5, "path": "runs/a", "time": time.time()})
    in_thread(Swap(job[1], WEIGHTS, [7], torch.ones(1), [0]).wait)
    until(lambda: [(each["step"], each["waits_for"]) for each in learners()] == [(0, []), (7, [0])])
    assert learners()[1]["steps_per_second"] > 0

    words = ["-m", "horovod_dpsgd.console", "status", "--meet", str(job.door)]
    done = run([sys.executable, *words], HUNG, 0, env={"PYTHONPROFILEIMPORTTIME": "1"})
    _, first, _, empty, checkpoint = done.stdout.splitlines()
    assert first.split() == ["0", socket.gethostname(), str(job[0].address), "training", "0", "-", "-"]
    assert empty == "empty places: 2" and checkpoint.startswith("last checkpoint: runs/a, step 5, ")
    assert " asyncio\n" in done.stderr and " torch\n" not in done.stderr


def test_status_needs_the_secret_and_a_job(job, monkeypatch, capsys):
    monkeypatch.delenv("DPSGD_SECRET", raising=False)
    assert status.main(["--meet", f"127.0.0.2:{job.door.port},{job.door}"]) == 1
    said = capsys.readouterr()
    assert not said.out and "Connection refused" in said.err and "the secrets differ" in said.err
