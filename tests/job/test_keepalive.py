"""Connections between hosts are kept alive, and waits allow for outages. tests/two_hosts/test_network.py has one."""

import math
import socket
from types import SimpleNamespace
from unittest import mock

import pytest

from horovod_dpsgd.job import waiting, whereabouts
from horovod_dpsgd.job.keepalive import KeepAlive
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.system import tcp


def settings(connection):
    """Whether it sends keep-alives, when it sends the first, and for how long they may go unanswered."""
    idle, interval, probes = (
        connection.getsockopt(socket.IPPROTO_TCP, option)
        for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT)
    )
    return connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE), idle, interval * probes


def test_only_connections_to_the_jobs_hosts_are_changed_and_only_if_nobody_has_chosen():
    with (
        socket.create_server(("127.0.0.2", 0)) as host,
        socket.create_server(("127.0.0.3", 0)) as service,
        socket.create_connection(host.getsockname()) as plain,
        socket.create_connection(host.getsockname()) as chosen,
        socket.create_connection(service.getsockname()) as foreign,
    ):
        chosen.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 77)
        before = settings(chosen), settings(foreign)
        keepalive = KeepAlive({"127.0.0.2": "host2"})
        keepalive.look()
        is_on, idle, patience = settings(plain)
        assert is_on and idle <= 10 and patience > 700
        assert (settings(chosen), settings(foreign)) == before
        assert keepalive.silent_hosts == []


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0, perf_counter=lambda: clock.now, sleep=lambda _: setattr(clock, "now", clock.now + 1))
    monkeypatch.setattr(waiting, "time", clock)
    monkeypatch.setattr(whereabouts, "time", clock)
    monkeypatch.setattr(tcp, "delivered", dict)
    return clock


def rank_zero(hosts, stall_timeout):
    place = whereabouts.Whereabouts(mock.Mock(arrived=lambda _: []), 0, hosts)
    return Learners(0, (0, 1), hosts, mock.Mock(), place, stall_timeout)


def wait(learners, clock, arrival, is_silent):
    """Waits for a message that arrives at this time. The other host does not answer while `is_silent(now)`."""
    keepalive = learners.whereabouts.keepalive

    def has_arrived():
        keepalive.silent_hosts = ["b"] if is_silent(clock.now) else []
        if keepalive.silent_hosts:
            keepalive.silent_at = clock.now
        return clock.now >= arrival

    learners.wait_for(has_arrived, lambda: "nothing new")


@pytest.mark.parametrize(("timeout", "begin", "length"), [(70, 0, 69), (300, 0, 299), (300, 250, 299), (900, 0, 700)])
def test_a_wait_outlasts_an_outage_and_tcps_longest_pause_after_it(clock, caplog, timeout, begin, length):
    arrival = begin + length + min(length, 120)
    wait(rank_zero("ab", timeout), clock, arrival, lambda now: begin < now < arrival)
    assert clock.now == arrival
    assert "no answer from b: the network or the host is down" in caplog.text


@pytest.mark.parametrize(
    ("hosts", "is_silent", "end"),
    [
        ("ab", lambda now: now > 0, 431),
        ("ab", lambda now: now % 50 == 1, 431),
        ("ab", lambda now: False, 300),
        ("aa", lambda now: False, 300),
    ],
    ids=["a lost host", "a link that often drops packets", "a rank that hangs", "one host"],
)
def test_a_stall_still_ends_and_between_hosts_names_the_network(clock, hosts, is_silent, end):
    with pytest.raises(waiting.StallError) as raised:
        wait(rank_zero(hosts, 300), clock, math.inf, is_silent)
    assert clock.now == end
    assert ("network" in str(raised.value)) == (hosts == "ab")


def test_an_outage_before_the_wait_does_not_prolong_it(clock):
    learners = rank_zero("ab", 300)
    learners.whereabouts.keepalive.silent_at = -1
    with pytest.raises(waiting.StallError, match="after 300 s"):
        wait(learners, clock, math.inf, lambda now: False)


def test_an_error_with_a_code_is_raised_as_it_is():
    class CodedError(RuntimeError):  # like mpi4py's
        def __str__(self):
            return ["success", "no route"][self.args[0]]

    with pytest.raises(CodedError, match=r"^no route$"):
        rank_zero("ab", 300).wait_for(mock.Mock(side_effect=CodedError(1)), str)
