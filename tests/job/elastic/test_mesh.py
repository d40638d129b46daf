"""Learners find each other through firewalls and published ports, at a new address, and by any survivor."""

import asyncio
import sys
from contextlib import closing

import pytest
from support.elastic_jobs import PATIENCE
from support.elastic_networks import Forwarder, Networks, in_thread, until

from horovod_dpsgd.elastic.__main__ import free_address
from horovod_dpsgd.job.elastic import mesh, network, records
from horovod_dpsgd.job.elastic.membership import Membership
from horovod_dpsgd.job.elastic.options import Address, advertised


@pytest.fixture
def _firewalls(monkeypatch):
    """Calls to 127.0.0.8 and 127.0.0.9 get no answer."""

    async def connect(address, *arguments, connect=mesh.connect):
        if address.host in ("127.0.0.8", "127.0.0.9"):
            await asyncio.sleep(2 * PATIENCE)
            raise ConnectionError("no answer")
        return await connect(address, *arguments)

    monkeypatch.setattr(mesh, "connect", connect)


@pytest.mark.usefixtures("_firewalls")
def test_a_host_behind_a_firewall_is_linked_with_later_ones():
    with Networks(3).add_training(1).add_training(1, listen="127.0.0.9") as job:
        assert in_thread(Membership, job.add(listen="127.0.0.2")).result(PATIENCE).place == 2


@pytest.mark.usefixtures("_firewalls")
def test_a_second_host_behind_a_firewall_is_told_the_remedy_and_blocks_nobody(monkeypatch, caplog):
    monkeypatch.setattr(network, "FIRST_WARNING", 1)
    # With a place to spare, learners choose theirs one after the other
    with Networks(5, silence=3).add_training(1).add_training(1, listen="127.0.0.9") as job:
        second = in_thread(Membership, job.add(listen="127.0.0.8"))
        until(lambda: f"{job[1].address}, in either direction" in caplog.text)
        assert in_thread(Membership, job.add(listen="127.0.0.2")).result(PATIENCE).place == 2
        assert not second.done()
        job[1].close()
        assert second.result(PATIENCE).place == 1


def test_ports_may_be_published_under_other_numbers():
    assert advertised("[fd00::1]:7,20-21", range(1, 4)) == ("fd00::1", [7, 20, 21])
    outer = free_address().port
    inner = next(port for port in iter(lambda: free_address().port, None) if port != outer)
    routes = {Address(f"127.0.1.{k}", outer): Address(f"127.0.0.{k}", inner) for k in (2, 3)}
    with closing(Forwarder(routes)), Networks(3, meet=[min(routes)], ports=[inner], published=[outer]) as job:
        members = [in_thread(Membership, job.add(listen=to.host, advertise=at.host)) for at, to in routes.items()]
        assert {member.result(PATIENCE).place for member in members} == {0, 1}
        assert list(job[0].peers) == [max(routes)]


def test_a_learner_follows_its_host_to_a_new_address(monkeypatch):
    with Networks(2, silence=3).add_training(1).add_training(1, listen="127.0.0.2", has_default_address=True) as job:
        monkeypatch.setattr(mesh, "own_address", lambda *_: "127.0.0.3")
        monkeypatch.setattr(mesh, "is_own", "127.0.0.3".__eq__)
        until(lambda: [peer.address.host for peer in job[0].training().values()] == ["127.0.0.3"])


@pytest.mark.parametrize("difference", [None, "arguments", "name", "no secret"])
def test_a_new_host_joins_at_a_survivor_but_another_experiment_does_not(monkeypatch, difference):
    options = {"secret": ""} if difference == "no secret" else {}
    with Networks(2, has_default_job=True, **options).add_training(1) as job:
        if difference == "arguments":
            monkeypatch.setattr(sys, "argv", ["train.py", "--lr", "3"])
        new = job.add(job="another --meet", listen="127.0.0.2", has_default_job=difference != "name")
        until(lambda: new.peers or "its job is" in str(new.answers.get(job.rendezvous)))
        assert bool(new.peers) == (new.options.job == "test") == (difference is None)


def test_a_newcomer_searches_out_of_turn_only_until_the_rendezvous_lists_it(monkeypatch):
    with Networks(3).add_training(1) as job:
        newcomer, searches = job.add(), []
        until(lambda: newcomer.peers and not newcomer.pending())
        with newcomer.changed:
            monkeypatch.setattr(network, "SEARCHERS", 0)
            monkeypatch.setattr(newcomer, "_ask_all", searches.append)
            for listed in {job[0].address}, {job[0].address, newcomer.address}:
                newcomer.answers[job.rendezvous] = listed
                newcomer._discover_peers()
                assert len(searches) == 1


def test_a_replacement_keeps_the_name_that_its_host_has_taken_from_the_job(monkeypatch):
    monkeypatch.setenv("DPSGD_RECORD", records.Record.new(records.create_file()).name)
    with Networks(2, has_default_job=True).add_training(1) as job:
        new = job.add(job="another --meet", listen="127.0.0.2")
        until(lambda: new.peers)
    with Networks(2, has_default_job=True) as restarted:
        assert restarted.add(job="another --meet").options.job == "test"


def test_two_learners_that_advertise_one_address_are_told_so(caplog):
    with Networks(2).add_training(1) as job:
        job.add(listen="127.0.0.2", advertise="127.0.0.1", ports=[job[0].address.port])
        until(lambda: "give each its own --advertise" in caplog.text)
        assert not job[0].peers


def test_each_learner_names_the_setting_for_idle_connections_once(monkeypatch, caplog):
    monkeypatch.setattr(mesh.tcp, "slows_down_when_idle", lambda _: True)
    with Networks(2).add_training(2) as job:
        assert caplog.text.count(f"{job[1].address}: {mesh.tcp.SLOW_START_ADVICE}") == 1
