"""The variables that Open MPI is started with. tests/two_hosts/test_network.py has their effect."""

import os

import pytest

from horovod_dpsgd.gossip.transports import put_window
from horovod_dpsgd.job.groups import openmpi
from horovod_dpsgd.system import interfaces, processes
from horovod_dpsgd.system.interfaces import Interface, Kind


def configured(monkeypatch, speeds, variables):
    """speeds: of each physical interface, and the kind of each other one."""
    found = {name: Interface(s) if isinstance(s, Kind) else Interface(Kind.PHYSICAL, s) for name, s in speeds.items()}
    with monkeypatch.context() as patch:
        patch.setattr(interfaces, "with_addresses", lambda: found)
        patch.setattr(os, "environ", dict(variables))
        patch.setattr(processes, "is_launched", lambda: True)
        openmpi.prefer_fast_networks()
        openmpi.use_large_fragments()
        return os.environ


@pytest.mark.parametrize(
    ("speeds", "latencies"),
    [
        ({}, {}),
        ({"eth0": 10_000, "eth1": 25_000}, {}),
        ({"eth0": 100_000, "eth1": 25_000}, {"eth1": "101"}),
        ({"eth0": 1000, "ib0": 100_000, "eth1": 10_000}, {"eth1": "101", "eth0": "103"}),
        ({"eth0": 100, "ens3": None, "wg0": Kind.TUNNEL, "docker0": Kind.HOST_ONLY}, {"wg0": "300", "docker0": "400"}),
    ],
)
def test_virtual_and_much_slower_interfaces_are_ranked_behind_the_others(monkeypatch, speeds, latencies):
    variables = configured(monkeypatch, speeds, {})
    assert {name.split("_")[-1]: value for name, value in variables.items() if "latency" in name} == latencies


def test_a_large_fragment_holds_a_piece_of_a_put(monkeypatch):
    assert int(configured(monkeypatch, {}, {})["OMPI_MCA_btl_tcp_max_send_size"]) > put_window.PIECE_BYTES


def test_the_users_variables_are_kept(monkeypatch):
    own = {"OMPI_MCA_btl_tcp_latency_eth1": "101", "OMPI_MCA_btl_tcp_max_send_size": "65536"}
    assert configured(monkeypatch, {"eth0": 1000, "eth1": 10_000}, own) == own


@pytest.mark.parametrize(
    ("chosen", "used"),
    [("ucx", "sm,ucx"), ("ucx,sm", "ucx,sm"), ("^ucx", "^ucx"), ("^sm,rdma", "^rdma"), ("^sm", ""), ("", "")],
)
def test_every_choice_of_osc_keeps_shared_windows(monkeypatch, chosen, used):
    monkeypatch.setenv("OMPI_MCA_osc", chosen)
    openmpi.allow_shared_windows()
    assert os.environ[openmpi.PREFIX + "osc"] == used
