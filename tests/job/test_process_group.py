"""The store of PyTorch's groups under MPI, which has no authentication."""

import socket
from types import SimpleNamespace
from unittest import mock

import pytest

from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.job import process_group

UNREACHED = "127.0.0.2"
REACHED = "127.0.0.3"


def new_store(monkeypatch, reached):
    """Be rank 0 on a host with two interfaces. A second host reaches it at `reached`."""
    first = SimpleNamespace(rank=0, nodes=2, hosts=(UNREACHED, "second"))
    first.without_timeout = lambda: first
    first.broadcast = lambda value: value
    first.gather = lambda value: [value, value]
    can_connect = process_group._can_connect
    monkeypatch.setattr(process_group, "_can_connect", lambda host, port: host == reached and can_connect(host, port))
    monkeypatch.setattr(process_group.network, "addresses", lambda: {"eth0": UNREACHED, "eth1": REACHED})
    monkeypatch.setattr(process_group.network, "choose_interface_for_gloo", mock.Mock())
    return process_group._new_store(first)


def test_the_store_listens_only_where_the_other_hosts_reach_it(monkeypatch):
    store = new_store(monkeypatch, REACHED)
    store.set("key", "value")
    assert (store.host, store.get("key")) == (REACHED, b"value")
    socket.create_server((UNREACHED, store.port)).close()  # a store on all interfaces would hold this port


def test_the_addresses_are_named_if_none_works(monkeypatch):
    with pytest.raises(MachineError, match=f"none of {UNREACHED}, {REACHED}"):
        new_store(monkeypatch, None)
