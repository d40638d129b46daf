"""Only large messages that move postpone the stall timeout. The clock and the kernel's counters are simulated."""

from types import SimpleNamespace
from unittest import mock

import pytest

from horovod_dpsgd.job import waiting, whereabouts
from horovod_dpsgd.system import tcp

STORE = 29500


@pytest.mark.parametrize(
    ("port", "packet_bytes", "hosts", "least", "most"),
    [
        (1024, 1448, "ab", 1300, 1360),
        (1024, 60, "ab", 300, 301),
        (STORE, 1448, "ab", 300, 301),
        (1024, 1448, "aa", 300, 301),
    ],
    ids=["weights", "polling", "the store", "one host"],
)
def test_the_timeout_counts_from_the_end_of_a_transfer(monkeypatch, port, packet_bytes, hosts, least, most):
    clock = SimpleNamespace(now=0, perf_counter=lambda: clock.now, sleep=lambda _: setattr(clock, "now", clock.now + 1))

    def delivered():
        packets = 100 * min(clock.now, 1000)
        return {tcp.Flow("eth0", "peer", port, 5000, True): tcp.Delivered(packets * packet_bytes, packets)}

    monkeypatch.setattr(waiting, "time", clock)
    monkeypatch.setattr(whereabouts, "time", clock)
    monkeypatch.setattr(tcp, "delivered", delivered)
    mailbox = mock.Mock(port=STORE, arrived=lambda _: [])
    with pytest.raises(waiting.StallError):
        whereabouts.Whereabouts(mailbox, 0, hosts).wait_for(lambda: False, lambda: "nothing new", 300)
    assert least <= clock.now <= most
