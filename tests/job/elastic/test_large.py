"""A job of 32 learners, and with --soak of 64, as threads of this process."""

import resource
import threading
from collections import Counter

import pytest
import torch
from support.elastic_networks import Networks, together, until

from horovod_dpsgd.job.elastic import background, mesh, network
from horovod_dpsgd.job.elastic.mean import mean
from horovod_dpsgd.job.elastic.membership import Membership
from horovod_dpsgd.job.elastic.peer import Peer

FILES = 3 * 64**2


@pytest.fixture
def many_files():
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard < FILES:
        pytest.skip("both ends of all links need more files than this process may open")
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, FILES), hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.usefixtures("many_files")
def test_what_a_learner_sends_and_its_threads_do_not_grow_with_the_job(monkeypatch, soak):
    learners = 64 if soak else 20
    weights, sent = torch.randn(16 * learners), {"reply": Counter(), "mean": Counter()}

    def post(peer, message, whole=Peer.post):
        if len(message.payload):
            sent[message.header["tag"][0]][threading.current_thread()] += len(message.payload) / weights.nbytes
        return whole(peer, message)

    def learn(own):
        membership = Membership(own)
        is_running = membership.wait_for_job(7 if membership.place == 5 else 0)  # learner 5 has a checkpoint
        (state,) = membership.fetch("whole") if is_running else [weights]
        membership.begin_job(7)
        while membership.wait_for_request():
            for request in membership.requests():
                membership.hand_over(request, state)
        return mean(own, lambda: state * membership.place)

    # One thread does the work of all learners here
    monkeypatch.setattr(network, "HEARTBEAT", 20)
    monkeypatch.setattr(mesh, "HANDSHAKE_TIMEOUT", 600)
    monkeypatch.setattr(Peer, "post", post)
    before = set(threading.enumerate())
    with Networks(learners, silence=6000) as job:
        for place in range(learners):
            job.add(place=place)
        until(lambda: all(len(each.peers) == learners - 1 for each in job))
        assert len(set(threading.enumerate()) - before) <= 1 + background.WORKERS
        results = together(learn, job)
    assert all(each.places == list(range(learners)) and torch.equal(each.tensor, results[0].tensor) for each in results)
    torch.testing.assert_close(results[0].tensor, weights * (learners - 1) / 2)
    assert sum(sent["reply"].values()) == learners - 1 and max(sent["reply"].values()) <= 3
    assert len(sent["mean"]) == learners and max(sent["mean"].values()) < 2
