"""The reader of messages, on one end of a connection whose other end the test writes to."""

import asyncio
import json
import select
import socket

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from horovod_dpsgd.job.elastic import background
from horovod_dpsgd.job.elastic.link import MAX_HEADER, PREFIX, PROTOCOL, Link, Message
from horovod_dpsgd.job.elastic.malformed import Malformed
from horovod_dpsgd.job.elastic.peer import Stage, Status

quick = settings(derandomize=True, database=None, deadline=None, max_examples=50)
JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(max_size=4),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=3), inner, max_size=2),
    max_leaves=5,
)


@pytest.fixture(scope="module")
def server():
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server


def read(server, data):
    """Returns the message in `data`, after which the other side hangs up."""
    with socket.create_connection(server.getsockname()) as near, server.accept()[0] as far:
        far.sendall(data)
        far.shutdown(socket.SHUT_WR)
        return asyncio.run(Link(near).receive())


def framed(header, payload):
    text = json.dumps(header).encode()
    return PREFIX.pack(PROTOCOL, len(text), len(payload)) + text + payload


def test_the_reason_for_an_interruption_survives_a_reset(server):
    """The kernel resets a connection if data arrives after its shutdown, such as a heartbeat."""
    with socket.create_connection(server.getsockname()) as near, server.accept()[0] as far:
        link, errors = Link(near), select.poll()
        link.interrupt("silent for 10 s")
        far.sendall(b"late")
        errors.register(far, select.POLLERR)
        errors.poll()
        with pytest.raises(ConnectionError, match="silent for 10 s"):
            asyncio.run(link.receive())


@quick
@given(JSON, st.binary(max_size=20), st.data())
def test_a_message_is_read_whole_or_not_at_all(server, header, payload, data):
    whole = framed(header, payload)
    message = read(server, whole)
    assert (message.header, bytes(message.payload.tolist())) == (header, payload)
    with pytest.raises(ConnectionError):
        read(server, whole[: data.draw(st.integers(0, len(whole) - 1))])


@quick
@given(st.integers(0, 39), st.integers(0, 255))
def test_a_damaged_message_is_read_as_it_stands_or_breaks_the_link(server, at, byte):
    damaged = bytearray(framed({"tag": ["a", 1]}, b"abcd"))
    damaged[at] = byte
    try:
        message = read(server, damaged)
    except ConnectionError:
        return
    protocol, header_size, size = PREFIX.unpack_from(damaged)
    rest = damaged[PREFIX.size :]
    assert protocol == PROTOCOL and message.header == json.loads(rest[:header_size])
    assert bytes(message.payload.tolist()) == rest[header_size : header_size + size]


@pytest.mark.parametrize(
    "data",
    [
        PREFIX.pack(PROTOCOL, MAX_HEADER + 1, 0),
        PREFIX.pack(PROTOCOL, 2, 2**64 - 1) + b"{}",
        PREFIX.pack(PROTOCOL, 2, 2**62) + b"{}",
        PREFIX.pack(PROTOCOL, 50_000, 0) + b"[" * 50_000,
    ],
    ids=["long header", "overflow", "long payload", "deep header"],
)
def test_absurd_sizes_break_the_link(server, data):
    with pytest.raises(Malformed):
        read(server, data)


@quick
@given(st.sampled_from(Status._fields), JSON)
def test_a_status_that_is_accepted_can_be_compared(field, value):
    fields = json.loads(json.dumps(Status(1, {"mean": [1, 2]}, 0, Stage.TRAINING).as_json()))
    assert Status.parse(fields).sent == {"mean": [1, 2]}
    fields[field] = value
    try:
        status = Status.parse(fields)
    except Malformed:
        return
    assert status.stage in list(Stage) and isinstance(status.born + status.step + (status.place or 0), int)
    assert isinstance(status.waited, float) and all(isinstance(turn < [0], bool) for turn in status.sent.values())
    assert isinstance(status.save_at + status.compute + (status.checkpoint or {"time": 0})["time"], int | float)


def test_more_large_messages_than_workers_travel_at_once(server):
    async def there(payload):
        with socket.create_connection(server.getsockname()) as near, server.accept()[0] as far:
            return (await asyncio.gather(Link(near).receive(), Link(far).send(Message({}, payload))))[0].payload

    payloads = torch.randint(256, (background.WORKERS + 2, 2**23 + 1), dtype=torch.uint8)
    futures = [asyncio.run_coroutine_threadsafe(there(payload), background.loop()) for payload in payloads]
    assert all(torch.equal(future.result(), payload) for future, payload in zip(futures, payloads, strict=True))
