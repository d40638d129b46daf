"""Who is admitted, what callers are told, and `horovod-dpsgd status`. Learners and callers are all of this process."""

import asyncio
import json
import os
import random
import re
import socket
import sys
import threading
import time
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest
import torch
from conftest import HUNG, error_line, run
from support.elastic_networks import SECRET, Forwarder, Networks, in_thread, together, two_hosts, until

import horovod_dpsgd
from horovod_dpsgd.elastic import __main__ as command
from horovod_dpsgd.elastic.__main__ import free_address
from horovod_dpsgd.errors import MachineError, UserError
from horovod_dpsgd.job.elastic import mesh, network, options, status, tls
from horovod_dpsgd.job.elastic.connection import Connection
from horovod_dpsgd.job.elastic.handshake import PROTOCOL, TOKEN, Handshake, Refused
from horovod_dpsgd.job.elastic.link import PREFIX, Message
from horovod_dpsgd.job.elastic.malformed import field
from horovod_dpsgd.job.elastic.options import Address, Options
from horovod_dpsgd.job.elastic.peer import Stage
from horovod_dpsgd.job.elastic.swap import WEIGHTS, Swap, advance


@pytest.fixture
def job(monkeypatch):
    """One learner that trains and has the rendezvous port, and two empty places."""
    monkeypatch.setattr(network, "HEARTBEAT", 0.05)
    with Networks(3).add_training(1) as job:
        until(lambda: job[0].answers)
        yield job


def answer_to(address, data):
    """Returns all that a learner says before it hangs up."""
    said = b""
    with socket.create_connection(address, HUNG) as client:
        client.sendall(data)
        while more := client.recv(4096):
            said += more
    return said


@pytest.mark.parametrize(
    ("data", "size"),
    [
        (b"GET / HTTP/1.0\r\n\r\n", 0),
        (PREFIX.pack(b"DPSGD/1\n", 2**26, 0), len(PROTOCOL) + TOKEN),
        (PROTOCOL + bytes(2 * TOKEN + 4), len(PROTOCOL) + 2 * TOKEN + 4),
    ],
    ids=["HTTP", "older version", "no proof"],
)
def test_an_unauthenticated_client_gets_at_most_a_nonce(job, data, size):
    first, second = answer_to(job.rendezvous, data), answer_to(job[0].address, data)
    assert len(first) == len(second) == size and not any(first[len(PROTOCOL) + TOKEN :])
    assert first != second or not size


def test_a_proof_is_good_for_one_connection_and_one_role(job):
    """A listener without the secret returns the proof of a learner that calls it, then tries it at the rendezvous."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = Address(*server.getsockname())
        client = job.add(meet=[address])
        with server.accept()[0] as call:
            hello = call.recv(len(PROTOCOL) + TOKEN, socket.MSG_WAITALL)
            call.sendall(hello)
            size = call.recv(4, socket.MSG_WAITALL)
            proof = size + call.recv(int.from_bytes(size, "big") + TOKEN, socket.MSG_WAITALL)
            call.sendall(proof)
            assert call.recv(1) == b""
        until(lambda: address in client.answers)
        assert "the secrets differ" in client.answers[address]
    assert answer_to(job.rendezvous, hello + proof)[len(hello) :] == bytes(4 + TOKEN)


@pytest.mark.parametrize(
    "data",
    [(2**31).to_bytes(4, "big"), b'\0\0\0\x13{"wants": "status"}' + bytes(TOKEN)],
    ids=["too long", "not signed"],
)
def test_a_greeting_is_checked_even_after_a_proof(job, data):
    async def call():
        with socket.create_connection(job.rendezvous) as client:
            connection = Connection(client)
            await Handshake(connection, SECRET, is_client=True).authenticate()
            await connection.write(data)
            await connection.read(1)

    with pytest.raises(ConnectionError):
        asyncio.run(call())


def test_idle_callers_are_dropped_and_keep_nobody_out(job, monkeypatch):
    monkeypatch.setattr(mesh, "MAX_UNAUTHENTICATED", 8)
    monkeypatch.setattr(mesh, "HANDSHAKE_TIMEOUT", 2 * HUNG)
    with ExitStack() as stack:
        idle = [stack.enter_context(socket.create_connection(job.rendezvous, HUNG)) for _ in range(40)]
        assert all(client.recv(1) == b"" for client in idle[:-8])
        job.add_training(1)
    monkeypatch.setattr(mesh, "HANDSHAKE_TIMEOUT", 0.05)
    assert answer_to(job.rendezvous, PROTOCOL[:3]) == b""


@pytest.mark.parametrize(
    ("other", "reason"),
    [
        ({"secret": "a guess"}, "the secrets differ"),
        ({"secret": ""}, "the secrets differ"),
        ({"encrypt": False}, "only one side encrypts"),
        ({"job": "second"}, "its job is 'test with 3 places"),
        ({"places": 4}, "this one is 'test with 4 places"),
        ({}, "(version 9.9)"),
    ],
)
def test_a_learner_of_another_job_is_refused_and_both_say_why(job, caplog, monkeypatch, other, reason):
    if not other:
        monkeypatch.setattr(horovod_dpsgd, "__version__", "9.9")
    outsider = job.add(**other)
    until(lambda: "cannot join" in caplog.text and "a connection from 127.0.0.1 is refused" in caplog.text)
    assert reason in outsider.answers[job.rendezvous] and not outsider.peers and not job[0].peers


def test_a_learner_of_an_older_protocol_is_named(job):
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = Address(*server.getsockname())
        client = job.add(meet=[address])
        with server.accept()[0] as call:
            call.sendall(PREFIX.pack(b"DPSGD/1\n", 2, 0) + b"{}")
            until(lambda: address in client.answers)
            assert "another version" in client.answers[address]


def test_other_arguments_are_named_once_on_both_sides(job, caplog, monkeypatch):
    job.add_training(1)
    assert not caplog.text
    monkeypatch.setattr(sys, "argv", ["train.py", "--lr", "3"])
    job.add_training(1)
    assert [sum(f"at {each.address}: the script" in line for line in caplog.messages) for each in job] == [1, 1, 1]


def test_hosts_that_never_answer_and_places_that_stay_empty_are_named(caplog, monkeypatch):
    rendezvous = free_address()
    absent = rendezvous._replace(host="127.0.0.2")
    with Networks(3, meet=[rendezvous, absent]).add_training(2) as job:
        until(lambda: absent in job[0].answers and isinstance(job[0].answers.get(rendezvous), set))
        monkeypatch.setattr(network, "FIRST_WARNING", 0)
        monkeypatch.setattr(network, "EMPTY_WARNING_SECONDS", 0)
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
            job[0].training()[1].urgent.link.silent = 0  # as by a heartbeat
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


# Urgent messages


@contextmanager
def weights_held_up(forwarder):
    """Inside the block a connection stands still as soon as it carries something large."""
    is_free = threading.Event()
    forwarder.change = lambda data: data if len(data) < 10_000 or is_free.wait(HUNG) else b""
    try:
        yield
    finally:
        is_free.set()


@pytest.mark.parametrize("encrypt", [True, False])
@pytest.mark.parametrize("size", [2**14, 2**23], ids=["fits into the kernel's buffers", "larger"])
def test_small_messages_overtake_weights_but_the_word_that_none_follow_does_not(encrypt, size):
    with two_hosts(encrypt=encrypt) as (job, forwarder):
        sender, weights = job[1].training()[0], torch.randn(size)
        with weights_held_up(forwarder):
            Swap(job[0], WEIGHTS, [0], weights, [1])
            job[0].announce(step=1, save_at=3)
            job[0].announce(step=2, save_at=4)
            job[0].announce(stage=Stage.FINISHED, is_first=True)
            job[0].training()[1].post_urgent({"tag": ["hurry"]})
            until(lambda: sender.inbox)
            assert list(sender.inbox) == [("hurry",)] and (sender.status.step, sender.status.save_at) == (2, 4)
            assert sender.trains and sender.status.sent[WEIGHTS] == [-1] and not sender.status.is_first
            steps, hear = [], sender.hear
            sender.hear = lambda *arguments: (hear(*arguments), steps.append(sender.status.step))
            swap = Swap(job[1], WEIGHTS, [0], weights * 2, [0])
        assert torch.equal(in_thread(swap.wait).result(HUNG)[0], weights)
        until(lambda: sender.status.stage == Stage.FINISHED)
        assert sender.status.sent[WEIGHTS] == [0] and sender.status.is_first and set(steps) == {2}


def test_what_was_sent_arrives_although_the_urgent_connection_has_closed_first():
    with two_hosts() as (job, forwarder):
        sender, receiver = job[1].training()[0], job[0].training()[1]
        with weights_held_up(forwarder):
            number = receiver.post(Message({"tag": ["last"]}, torch.ones(20_000, dtype=torch.uint8)))
            until(lambda: receiver.has_sent(number))
            job[0].close()
            until(sender.urgent._sender.done)
        until(lambda: sender.is_lost)
        assert sender.inbox["last",].payload.sum() == 20_000


def test_a_link_whose_urgent_connection_is_dead_is_made_anew(job, caplog):
    job.add_training(1, silence=0.5)
    peer = job[1].training()[0]
    peer.urgent.link.interrupt()
    until(lambda: peer.is_lost and (new := job[1].training().get(0)) and new.urgent)
    assert "silent for" in caplog.text


# Bugs, and malformed messages


@pytest.mark.parametrize("is_urgent", [False, True])
@pytest.mark.parametrize("bug", [TypeError, KeyError, FileNotFoundError])
def test_a_bug_in_a_handler_is_raised_in_the_training_thread(job, caplog, bug, is_urgent):
    def handle(_peer, _message):
        raise bug("in the handler")

    job.add_training(1)
    job[0].handlers["question"], peer = handle, job[1].training()[0]
    waiting = in_thread(Swap(job[0], WEIGHTS, [0], torch.ones(1), [1]).wait)
    peer.post_urgent({"tag": ["question"]}) if is_urgent else peer.post(Message({"tag": ["question"]}))
    with pytest.raises(bug, match="in the handler"):
        waiting.result(HUNG)
    job[0]._fail(ZeroDivisionError())  # a later error must not hide the first
    with pytest.raises(bug):  # a learner that never waits notes its steps
        job[0].note(step=1)
    until(lambda: peer.is_lost and not job[0].peers)
    assert not [line for line in caplog.messages if line.startswith("learner 0") and "is lost" in line]


@pytest.mark.parametrize("where", ["_drop_silent", "_accept_greeting", "_report", "the sender"])
def test_a_bug_elsewhere_on_the_network_thread_is_raised_too(job, monkeypatch, where):
    if where == "the sender":
        job.add_training(1)[0].training()[1].post(Message({"tag": ["question"], "no JSON": {1}}))
    else:
        monkeypatch.setattr(job[0], where, lambda *_: 1 + "")
        job.add()
        with suppress(MachineError):
            asyncio.run(status.ask([job.rendezvous], SECRET))
    with pytest.raises(TypeError):
        job[0].wait_for(lambda: False, str, HUNG)


@pytest.mark.parametrize("is_urgent", [False, True])
@pytest.mark.parametrize(
    "header",
    [
        [],
        {},
        {"tag": 3},
        {"tag": []},
        {"tag": [["a"]]},
        {"tag": [WEIGHTS, "a"]},
        {"tag": ["question"]},
        {"tag": ["question"], "at": [1, None]},
        {"status": [1, {}], "serial": 9},
        {"status": {"born": "1"}, "serial": 9},
    ],
    ids=str,
)
def test_a_malformed_message_ends_only_its_link(job, caplog, header, is_urgent):
    job.add_training(2)
    job[0].handlers["question"] = lambda _, message: field(message.header, "at", list[int])
    broken, other = job[0].training()[1], job[0].training()[2]
    peer = job[1].training()[0]
    (peer.urgent if is_urgent else peer._outbox).post(Message(header))
    until(lambda: broken.is_lost)
    job[0].note(step=1)
    assert not other.is_lost and re.search("is lost: a (message|status) (has no valid|is malformed)", caplog.text)


@pytest.mark.parametrize(
    "change",
    [
        {"learners": []},
        {"learners": [["127.0.0.1", 2**16]]},
        {"learners": [["127.0.0.1", None]]},
        {"called": 1},
        {"job": None},
        {"arguments": []},
        {"status": None},
        {"status": {"born": 1}},
    ],
    ids=str,
)
def test_a_malformed_greeting_ends_only_its_connection(job, change):
    async def call():
        with socket.create_connection(job[0].address) as client:
            handshake = Handshake(connection := Connection(client), SECRET, is_client=True)
            await handshake.authenticate()
            await handshake.send(job[0]._greeting(called=job[0].address) | {"learners": [job.rendezvous]} | change)
            await handshake.receive()
            await connection.read(1)

    with pytest.raises(ConnectionError):
        asyncio.run(call())
    job.add_training(1)


def test_a_name_that_cannot_be_looked_up_is_no_bug():
    assert "malformed" in error_line(MachineError, asyncio.run, status.ask([Address("a..b", 1)], SECRET))


# Encryption


def swap_weights(job, weights):
    return together(lambda own: Swap(own, WEIGHTS, [0], weights[own.status.place], [0, 1]).wait(), job)


@pytest.mark.parametrize(
    ("settings", "is_readable"),
    [({}, False), ({"encrypt": False}, True), ({"secret": "", "open": True}, True)],
    ids=["two hosts", "turned off", "no secret"],
)
def test_a_forwarder_between_two_hosts_sees_no_weights(settings, is_readable):
    weights = torch.randn(2, 2**20 + 3)
    with two_hosts(**settings) as (job, forwarder):
        first, second = swap_weights(job, weights)
        assert torch.equal(first[1], weights[1]) and torch.equal(second[0], weights[0])
        assert len(asyncio.run(status.ask([job.rendezvous], job[0].options.secret))["learners"]) == 2
        assert is_readable or job[0].training()[1].link._tls.version() == "TLSv1.3"
    assert sum(map(len, forwarder.seen)) > weights.nbytes
    for text in (*(row[1000:1008].numpy().tobytes() for row in weights), b'"serial"', b'"job"', b"empty_places"):
        assert any(text in seen for seen in forwarder.seen) == is_readable


async def is_encrypted(address):
    with socket.create_connection(address) as client:
        await Handshake(connection := Connection(client), SECRET, is_client=True).authenticate(encrypt=True)
        return connection._tls is not None


def test_a_connection_within_a_host_is_not_encrypted_unless_it_is_a_tunnel(job):
    with closing(Forwarder({(entrance := free_address()): job.rendezvous})):
        assert asyncio.run(is_encrypted(entrance)) and not asyncio.run(is_encrypted(job.rendezvous))


def test_a_connection_between_hosts_that_see_the_same_ports_is_encrypted(job, monkeypatch):
    monkeypatch.setattr("horovod_dpsgd.job.elastic.connection.boot_id", lambda: threading.current_thread().name)
    assert asyncio.run(is_encrypted(job.rendezvous))


@pytest.mark.parametrize("is_urgent", [False, True])
def test_a_changed_byte_ends_the_link(caplog, is_urgent):
    def change(data):
        if len(data) < 5000:
            return data
        return data[:4000] + bytes([data[4000] ^ 1]) + data[4001:]

    with two_hosts() as (job, forwarder):
        sender, receiver, forwarder.change = job[1].training()[0], job[0].training()[1], change
        header = {"tag": ["text"], "text": "a" * 8000}
        receiver.post_urgent(header) if is_urgent else receiver.post(Message(header))
        until(lambda: sender.is_lost and receiver.is_lost)
        assert not sender.inbox and "is lost: data was changed on its way" in caplog.text
        until(lambda: job[1].training())


@pytest.mark.parametrize("is_busy", [False, True], ids=["idle", "beside a busy thread"])
@pytest.mark.parametrize("encrypt", [False, True])
def test_the_cost_of_a_gigabyte(soak, encrypt, is_busy):
    """With --soak -s it prints the figures of results/elastic/README.md."""
    is_long = soak and not (encrypt and is_busy)  # each TLS record waits for the GIL, so a gigabyte would take minutes
    payload, count = torch.randint(256, (2**26 if is_long else 2**21,), dtype=torch.uint8), 16
    with Networks(2, encrypt=encrypt).add_training(1) as job:
        job.add_training(1, listen="127.0.0.2")
        inbox, began = job[1].training()[0].inbox, (time.perf_counter(), time.process_time() - time.thread_time())
        for _ in range(count):
            job[0].training()[1].post(Message({"tag": ["weights of a test"]}, payload))
            while is_busy and not inbox:
                pass
            job[1].wait_for(lambda: inbox, str, HUNG)
            job[1].spare.append(came := inbox.popitem()[1].payload)
        seconds, cpu = time.perf_counter() - began[0], time.process_time() - time.thread_time() - began[1]
    assert torch.equal(came, payload)
    size = count * len(payload)
    print(f"\n{encrypt=}, {is_busy=}: {cpu / size * 1e9:.2f} CPU seconds a GB, {size / seconds / 1e6:.0f} MB/s")


@pytest.mark.parametrize(
    ("flags", "given", "value"), [([], "", True), (["--no-encrypt"], "1", False), ([], "0", False)]
)
def test_the_command_passes_on_whether_to_encrypt(monkeypatch, flags, given, value):
    monkeypatch.setenv("DPSGD_ENCRYPT", given)
    monkeypatch.setattr(sys, "argv", ["elastic", "--learners", "1", *flags, __file__])
    args = (parser := command._parser()).parse_args()
    command._complete(parser, args)
    monkeypatch.setattr(os, "environ", command._environment(args, 0))
    assert Options.from_environment().encrypt == value


def test_changed_terms_do_not_turn_encryption_off():
    with two_hosts() as (job, forwarder):
        forwarder.change = lambda data: data.replace(b'"encrypt": true', b'"encrypt": null')
        with pytest.raises(Refused):
            asyncio.run(is_encrypted(job.rendezvous))


def test_another_certificate_than_the_signed_one_is_refused(monkeypatch):
    with two_hosts() as (job, _):
        signed, (other_context, _) = tls.server()[1], tls.server.__wrapped__()
        monkeypatch.setattr(tls, "server", lambda: (other_context, signed))
        with pytest.raises(Refused, match="not the one that it has signed"):
            asyncio.run(is_encrypted(job.rendezvous))


def test_without_cryptography_a_learner_fails_and_does_not_send_clear_text(monkeypatch):
    monkeypatch.setattr(tls, "server", tls.server.__wrapped__)
    monkeypatch.setitem(sys.modules, "cryptography.x509", None)
    with Networks(2, meet=[free_address()._replace(host="127.0.0.2")], listen="127.0.0.2") as job:
        listener = job.add()
        job.add(listen="127.0.0.3")
        assert "pip install cryptography" in error_line(UserError, listener.wait_for, lambda: False, str, HUNG)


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
        assert str(job.rendezvous) == meet and str(job[1].address).startswith("[::1]:")


def test_learners_use_the_advertised_name_and_the_range_of_ports():
    rendezvous = free_address()
    ports = range(rendezvous.port, rendezvous.port + 50)
    with Networks(3, meet=[rendezvous], advertise="localhost", ports=ports).add_training(2) as job:
        (address,) = job[0].peers
        assert address.host == "localhost" and rendezvous.port < address.port < rendezvous.port + 50
        taken = range(address.port, address.port + 1)
        assert "Address already in use" in error_line(MachineError, job.add, ports=taken)


@pytest.mark.parametrize(
    ("variables", "line"),
    [
        ({"MEET": "::1:29400"}, "[IPV6]:PORT"),
        ({"PORTS": "9-3"}, "is not a range of ports"),
        ({"PORTS": "29400"}, "needs one besides 29400"),
        ({"ADVERTISE": "host1:29400"}, "has a port"),
        ({"ADVERTISE": "host1:7,8", "PORTS": "29401"}, "one public port for each"),
        ({"LISTEN": "0.0.0.0"}, "--advertise"),
        ({"ENCRYPT": "of"}, "is neither 0 nor 1"),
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


def test_a_job_that_other_hosts_can_join_needs_a_secret_unless_it_is_open():
    with Networks(2, secret="", advertise="localhost") as job:
        assert "has no secret" in error_line(MachineError, job.add)
        job.add(open=True)


def test_the_secret_is_read_without_its_newline_and_never_shown(tmp_path, job):
    (tmp_path / "secret").write_text(f"{SECRET}\n")
    assert options.read_secret(tmp_path / "secret") == SECRET and SECRET not in repr(job[0].options)
    (tmp_path / "secret").write_bytes(b"\xff\0a")
    assert os.fsencode(options.read_secret(tmp_path / "secret")) == b"\xffa"


# The command `status`


def test_status_shows_who_is_waited_for(job, monkeypatch, capsys):
    def learners():
        assert status.main(["--meet", str(job.rendezvous), "--json"]) == 0
        return json.loads(capsys.readouterr().out)["learners"]

    monkeypatch.setenv("DPSGD_SECRET", SECRET)
    job.add_training(1)
    until(lambda: job[1].monitor._seen)
    job[1].note(step=7, checkpoint={"step": 5, "path": "runs/a", "time": time.time()})
    in_thread(Swap(job[1], WEIGHTS, [7], torch.ones(1), [0]).wait)
    until(lambda: [(each["step"], each["waits_for"]) for each in learners()] == [(0, []), (7, [0])])
    assert learners()[1]["steps_per_second"] > 0

    words = ["-m", "horovod_dpsgd.console", "status", "--meet", str(job.rendezvous)]
    done = run([sys.executable, *words], HUNG, 0, env={"PYTHONPROFILEIMPORTTIME": "1"})
    _, first, _, empty, checkpoint = done.stdout.splitlines()
    assert first.split() == ["0", socket.gethostname(), str(job[0].address), "training", "0", "-", "0%", "-", "-", "-"]
    assert empty == "empty places: place 2" and checkpoint.startswith("last checkpoint: runs/a, step 5, ")
    assert " asyncio\n" in done.stderr and " torch\n" not in done.stderr and "cryptography" not in done.stderr


def test_status_needs_the_secret_and_a_job(job, monkeypatch, capsys):
    monkeypatch.delenv("DPSGD_SECRET", raising=False)
    assert status.main(["--meet", f"127.0.0.2:{job.rendezvous.port},{job.rendezvous}"]) == 1
    said = capsys.readouterr()
    assert not said.out and "Connection refused" in said.err and "the secrets differ" in said.err


def test_processes_with_equal_seeds_choose_different_ports():
    def ports():
        random.seed(0)
        return [free_address().port for _ in range(3)]

    assert ports() != ports()
